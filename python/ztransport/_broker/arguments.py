"""Explains a required argument that has no safe default."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable
from typing import ParamSpec, TypeVar

_Arguments = ParamSpec("_Arguments")
_Result = TypeVar("_Result")


def requiring(
    name: str, text: str, *, position: float = math.inf
) -> Callable[[Callable[_Arguments, _Result]], Callable[_Arguments, _Result]]:
    """Make a function raise ``TypeError(text)`` if a call lacks the argument ``name``."""

    def decorate(function: Callable[_Arguments, _Result]) -> Callable[_Arguments, _Result]:
        @functools.wraps(function)
        def checked(*args: _Arguments.args, **kwargs: _Arguments.kwargs) -> _Result:
            if name not in kwargs and len(args) <= position:
                raise TypeError(text)
            return function(*args, **kwargs)

        return checked

    return decorate
