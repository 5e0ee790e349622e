"""YAML within the limits of `ztransport._formats.files`. Importing it needs PyYAML."""

from __future__ import annotations

import unicodedata
from typing import TYPE_CHECKING, Any, Final

import yaml  # type: ignore[import-untyped]

from ztransport._errors import ConfigurationError
from ztransport._formats.files import DEPTH_MAX, read_text, too_deep

if TYPE_CHECKING:
    from pathlib import Path

NODES_MAX: Final = 50_000
"""The maximum number of keys and values in a file, with its aliases expanded."""


class _Loader(yaml.SafeLoader):  # type: ignore[misc]
    """A YAML loader that limits size and depth before it expands aliases and merge keys."""

    def __init__(self, path: Path) -> None:
        super().__init__(read_text(path, "it should hold settings in YAML"))
        self._path = path
        self._parsed = self._expanded = 0

    def compose_node(self, parent: Any, index: Any) -> Any:
        self._parsed += 1
        self._check_count(self._parsed)
        return super().compose_node(parent, index)

    def construct_document(self, node: Any) -> Any:
        self._check(node, 0)
        return super().construct_document(node)

    def _check(self, node: Any, depth: int) -> None:
        self._expanded += 1
        self._check_count(self._expanded)
        if depth > DEPTH_MAX:
            raise too_deep(self._path)
        children = [] if isinstance(node, yaml.ScalarNode) else node.value
        if isinstance(node, yaml.MappingNode):
            self._check_keys([key for key, _ in children if isinstance(key, yaml.ScalarNode)])
            children = [child for pair in children for child in pair]
        for child in children:
            self._check(child, depth + 1)

    def _check_count(self, count: int) -> None:
        if count > NODES_MAX:
            text = f"has more than {NODES_MAX} keys and values with its aliases expanded"
            raise ConfigurationError(f"{self._path}: {text}; shorten it")

    def _check_keys(self, keys: list[Any]) -> None:
        seen = set()
        for key in keys:
            place = f"{self._path}, line {key.start_mark.line + 1}"
            # YAML reads an indentation of no-break spaces as the start of a key, at another level.
            if hidden := next((char for char in key.value if not char.isprintable()), None):
                name = f"U+{ord(hidden):04X} {unicodedata.name(hidden, '')}".rstrip()
                raise ConfigurationError(
                    f"{place}: a key has the invisible character {name}; remove it, and indent "
                    "with plain spaces"
                )
            if key.value in seen and key.value != "<<":
                raise ConfigurationError(f"{place}: duplicate key {key.value!r}; merge the two")
            seen.add(key.value)


# Keep timestamps as text, because Spring does not convert them to dates.
_Loader.add_constructor("tag:yaml.org,2002:timestamp", _Loader.construct_yaml_str)


def read_yaml(path: Path) -> list[Any]:
    """Return the documents of a file. Raises `ConfigurationError`."""
    try:
        return list(yaml.load_all(path, _Loader))
    except ConfigurationError:
        raise
    except RecursionError:
        raise ConfigurationError(f"{path}: is not YAML of at most {DEPTH_MAX} levels") from None
    except (yaml.YAMLError, ValueError, KeyError) as error:
        place = getattr(error, "problem_mark", None)
        line = "" if place is None else f", line {place.line + 1}"
        # The parser's own message quotes the file, which may hold a password.
        remedy = "check its quotes and indentation, and for tabs and non-breaking spaces"
        raise ConfigurationError(f"{path}{line}: is not YAML; {remedy}") from None
