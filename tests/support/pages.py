"""Code blocks in the pages of the documentation."""

from __future__ import annotations

import re

BLOCK = re.compile(r"^```(\w+)(?: +(\S+))?\n(.*?)^```$", re.MULTILINE | re.DOTALL)
