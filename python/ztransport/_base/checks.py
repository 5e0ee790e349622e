"""Checks of settings and imports, where Python would hide a mistake or name a wrong remedy."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from ztransport._errors import ConfigurationError, redacted


class MissingExtra(ModuleNotFoundError):
    """A package of the ``edge`` extra is not installed. The text has the remedy."""


@contextmanager
def edge_extra(package: str) -> Iterator[None]:
    """Raise `MissingExtra` if an import of ``package`` fails in the block.

    Python's own error names the module, such as `google` for protobuf, and not what to install.
    """
    try:
        yield
    except ModuleNotFoundError as error:
        remedy = 'run `pip install ".[edge]"` in a checkout of ztransport'
        text = f"the package {package} of the extra edge is not installed: {remedy}"
        raise MissingExtra(text, name=error.name) from None


def check_flag(name: str, value: object) -> None:
    """Refuse anything but a `bool`. A value such as `None` or ``""`` must not turn a check off."""
    if not isinstance(value, bool):
        raise ConfigurationError(f"{name} must be True or False, not {type(value).__name__}")


def check_given(name: str, value: object) -> None:
    """Refuse anything but a non-blank string. An unset environment variable is a typical cause."""
    if not isinstance(value, str) or not value.strip():
        raise ConfigurationError(f"{name} is missing: give a string that is not empty")


def as_text(value: Any) -> Any:
    """Format a boolean or number as JSON does, with 1.0 as 1. Return other values unchanged."""
    if isinstance(value, bool):
        return "true" if value else "false"
    return str(value).removesuffix(".0") if isinstance(value, int | float) else value


def as_names(name: str, value: object) -> tuple[str, ...]:
    """Return strings as a tuple. A lone string is one item, never its letters."""
    items = [value]
    if isinstance(value, Iterable) and not isinstance(value, str | bytes | Mapping):
        items = list(value)
    names = tuple(item for item in items if isinstance(item, str))
    if len(names) != len(items):
        raise ConfigurationError(f"{name} must be a name or a list of names")
    if any(redacted(item) != item for item in names):  # Warnings and reprs quote names.
        raise ConfigurationError(f"{name} holds a key or a certificate (not shown): give names")
    return names
