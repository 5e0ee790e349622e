"""Frozen dataclasses whose fields are stored by a class of the extension.

A frozen dataclass sets each field through ``object.__setattr__``, which makes it eight times as
costly to build as a native object.
"""

from __future__ import annotations

import dataclasses
import inspect
from types import MappingProxyType
from typing import Any, TypeVar

_T = TypeVar("_T")

_ADOPTED = (
    "__dataclass_fields__", "__dataclass_params__", "__doc__", "__eq__", "__hash__",
    "__match_args__", "__replace__", "__repr__",
)  # fmt: skip


def adopt(model: type[_T], native: Any) -> type[_T]:
    """Give ``native`` the behaviour of ``model``, a frozen dataclass with slots, and return it.

    ``native`` takes the same arguments, and has the fields as read-only attributes.
    """
    names = tuple(field.name for field in dataclasses.fields(model))  # type: ignore[arg-type]
    for name, value in vars(model).items():
        if name in _ADOPTED or not (name.startswith("_") or name in names):
            setattr(native, name, value)
    native.__annotations__ = {
        name: kind
        for base in reversed(model.__mro__)
        for name, kind in inspect.get_annotations(base).items()
    }
    native.__signature__ = inspect.signature(model)
    native.__reduce__ = lambda self: (native, tuple(_picklable(getattr(self, n)) for n in names))
    native.__setattr__, native.__delattr__ = _refuse_assignment, _refuse_deletion
    adopted: type[_T] = native
    return adopted


def _picklable(value: object) -> object:
    return dict(value) if type(value) is MappingProxyType else value


def _refuse_assignment(_: object, name: str, __: object) -> None:
    raise dataclasses.FrozenInstanceError(f"cannot assign to field {name!r}")


def _refuse_deletion(_: object, name: str) -> None:
    raise dataclasses.FrozenInstanceError(f"cannot delete field {name!r}")
