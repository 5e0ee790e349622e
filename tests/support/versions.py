"""Reads the table of versions and their commits."""

import tomllib

from tests.support import tree

_TABLE = tomllib.loads(tree.text_of("tests/compat/versions.toml"))
RELEASED = _TABLE["released"]
"""The commit of each release, by version."""
KNOWN = RELEASED | _TABLE["earlier"]
