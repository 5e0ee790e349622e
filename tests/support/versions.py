"""Reads the table of versions and their commits, and the changelog's headings."""

import re
import tomllib

from tests.support import tree

_TABLE = tomllib.loads(tree.text_of("tests/compat/versions.toml"))
RELEASED = _TABLE["released"]
"""The commit of each release, by version."""
KNOWN = RELEASED | _TABLE["earlier"]

_CHANGELOG = tree.text_of("CHANGELOG.md")
IN_CHANGELOG = re.findall(r"^## (\d\S+)", _CHANGELOG, re.MULTILINE)
"""The releases that the changelog describes, newest first."""
IS_UNRELEASED = "\n## Unreleased" in _CHANGELOG
"""Whether the next release is still being prepared. Its version may be set already."""
