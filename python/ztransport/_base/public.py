"""The decorator `public`, which makes a class or function report its documented module."""

import inspect
from collections.abc import Callable
from typing import Any, Final, ForwardRef, TypeVar

_Thing = TypeVar("_Thing")

DEFINED_IN: Final[dict[Any, str]] = {}
"""The private module of each `public` class and function, where the docs find its source."""


def public(module: str) -> Callable[[_Thing], _Thing]:
    """Make a class or function report ``module``, so that reprs and pickles name no file."""

    def rename(thing: Any) -> Any:
        DEFINED_IN[thing] = thing.__module__
        if isinstance(thing, type):
            _bind_annotations(thing)
        thing.__module__ = module
        return thing

    return rename


def _bind_annotations(cls: type) -> None:
    """Make a class's string annotations resolve in its own file after ``__module__`` changes."""
    annotations, fields = inspect.get_annotations(cls), getattr(cls, "__dataclass_fields__", {})
    for name, hint in annotations.items():
        if isinstance(text := getattr(hint, "__forward_arg__", hint), str):
            annotations[name] = ForwardRef(text, module=cls.__module__, is_class=True)
            if name in fields:
                fields[name].type = annotations[name]
    cls.__annotations__ = annotations
