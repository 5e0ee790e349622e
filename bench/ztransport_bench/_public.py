"""Marks the classes that the package exports."""

import typing
from typing import TypeVar

_Class = TypeVar("_Class", bound=type)


def public(cls: _Class) -> _Class:
    """Make a class report the package as its module, so that its pickles survive a file's move."""
    # Annotations are looked up in `__module__`, so resolve them while that is still the file.
    cls.__annotations__ = typing.get_type_hints(cls)
    cls.__module__ = "ztransport_bench"
    return cls
