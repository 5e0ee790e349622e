"""Recognises the files of a record that an editor or another program has rewritten."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import reduce
from typing import Any

from ztransport_bench.record.file import Record

HEAD_BYTES = 256
"""The beginning of a file that is enough to tell its format."""
_OTHER_FORMATS = {
    rb"version https://git-lfs": "it is a pointer of Git LFS: run `git lfs pull`",
    rb"\xff\xfe|\xfe\xff": "it was saved as UTF-16: save it as UTF-8",
    rb'(\xef\xbb\xbf)?\{\s*\n\s+"': (
        "it was reformatted, so that a window spans several lines: `jq -c .` undoes that"
    ),
    rb"(\xef\xbb\xbf)?\[\s*\{": (
        "it was reformatted as one array, but each window needs a line: `jq -c '.[]'` undoes that"
    ),
}


def other_format(head: bytes) -> str | None:
    """Say what a file is instead of JSON lines, with the remedy; None if it shows no sign."""
    for beginning, cause in _OTHER_FORMATS.items():
        if re.match(beginning, head):
            return cause
    return None


def integer_as_float(schema: Record, document: Record) -> str | None:
    """Name the first integer that is written like 1.0, which JSON Schema accepts as an integer."""
    for place, value in _floats_for_integers(schema, schema, document, ""):
        return f"{place.removeprefix('/')} is written as {value}, but must be {value:.0f}"
    return None


def _floats_for_integers(
    root: Record, schema: Any, value: object, place: str
) -> Iterator[tuple[str, float]]:
    if not isinstance(schema, dict):
        return
    if reference := schema.get("$ref"):
        schema = reduce(dict.__getitem__, reference.split("/")[1:], root)
    if isinstance(value, float) and "integer" in schema.get("type", ""):
        yield place, value
    elif isinstance(value, list):
        for index, element in enumerate(value):
            yield from _floats_for_integers(root, schema.get("items"), element, f"{place}/{index}")
    elif isinstance(value, dict):
        for key, member in value.items():
            rule = schema.get("properties", {}).get(key, schema.get("additionalProperties"))
            yield from _floats_for_integers(root, rule, member, f"{place}/{key}")
