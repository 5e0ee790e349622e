"""Compares the dependencies that two versions of a Python project declare."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from functools import reduce
from pathlib import Path
from typing import Any

LISTS = (
    *("*requirements*.txt", "*requirements*.in", "requirements/*.txt", "*constraints*.txt"),
    *("pyproject.toml", "setup.py", "setup.cfg", "Pipfile", "environment.y*ml"),
    *("uv.lock", "poetry.lock", "pdm.lock", "Pipfile.lock", "pixi.lock", "pylock*.toml"),
)
TABLES = (
    "project.dependencies",
    "project.optional-dependencies",
    "tool.poetry.dependencies",
    "tool.uv.sources",
    "tool.uv.constraint-dependencies",
    "tool.uv.override-dependencies",
)
REQUIREMENTS = {
    "setup.cfg": r"install_requires.*(?:\n[ \t]+.*)*",
    "setup.py": r"""install_requires\s*=\s*\[[^]]*|["'][\w.,\[\]-]+ *[<>=~!]=? *\d[^"']*""",
}


def changed(old: Path, new: Path) -> Iterator[Path]:
    """Yield the lists of dependencies in which two folders differ, as paths in the new one."""
    for pattern in LISTS:
        names = {file.relative_to(folder) for folder in (old, new) for file in folder.glob(pattern)}
        yield from (
            new / name
            for name in names
            if _read_dependencies(old / name) != _read_dependencies(new / name)
        )


def _read_dependencies(file: Path) -> list[Any]:
    """Reduce a file to its dependencies: without comments, settings and the project's version."""
    try:
        text = file.read_text("utf-8-sig", "replace")
    except OSError:
        return []
    with suppress(tomllib.TOMLDecodeError, AttributeError):  # Its lines are compared instead.
        if file.name == "pyproject.toml":
            document = tomllib.loads(text)
            tables = [_table(document, name) for name in TABLES]
            return [table for table in tables if table]
        if file.name == "uv.lock":
            packages = tomllib.loads(text).get("package", ())
            return [package for package in packages if not _is_in_project(package)]
    text = re.sub(r"(?m)(^|[ \t])#.*", "", text)
    entries = re.findall(REQUIREMENTS.get(file.name, r"\S.*"), text)
    return sorted("".join(entry.split()) for entry in entries)


def _is_in_project(package: dict[str, Any]) -> bool:
    """Whether a package of uv.lock is the project itself, and so no dependency."""
    source = package.get("source", ())
    return "editable" in source or "virtual" in source


def _table(document: dict[str, Any], name: str) -> Any:
    return reduce(lambda table, key: table.get(key, {}), name.split("."), document)
