"""Frozen dataclasses whose fields are stored by a class of the extension.

A frozen dataclass sets each field through ``object.__setattr__``, which makes it eight times as
costly to build as a native object.
"""

from __future__ import annotations

import copyreg
import dataclasses
import inspect
from collections.abc import Callable
from types import MappingProxyType
from typing import Any, TypeVar

_T = TypeVar("_T")

_WRITABLE = "_is_writable_base"
"""The attribute that marks the classes of `_writable`."""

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

    def rebase(cls: Any, /, **options: Any) -> None:
        super(native, cls).__init_subclass__(**options)
        if native in cls.__bases__ and _WRITABLE not in vars(cls):
            writable = _writable(model, native, names)
            cls.__bases__ = tuple(writable if base is native else base for base in cls.__bases__)

    native.__init_subclass__ = classmethod(rebase)
    adopted: type[_T] = native
    return adopted


def _writable(model: Any, native: Any, names: tuple[str, ...]) -> type:
    """Return the class that is inserted between ``native`` and a program's subclass.

    A subclass may have other arguments, and sets the fields in ``__init__``, when the native ones
    can no longer change. So its values are in a `dict`, which the first native field holds.
    """
    values = getattr(native, names[0]).__get__

    def new(cls: type, *_: Any, **__: Any) -> Any:
        return native.__new__(cls, {}, *[None] * (len(names) - 1))

    def assign(self: Any, name: str, value: Any) -> None:
        (_refuse_assignment if name in names else object.__setattr__)(self, name, value)

    def delete(self: Any, name: str) -> None:
        (_refuse_deletion if name in names else object.__delattr__)(self, name)

    def reduce(self: Any) -> tuple[Any, ...]:
        return copyreg.__newobj__, (type(self),), self.__getstate__()  # type: ignore[attr-defined]

    members = {name: vars(model)[name] for name in ("__init__", "__getstate__", "__setstate__")}
    members |= {"__new__": new, "__setattr__": assign, "__delattr__": delete, "__reduce__": reduce}
    members |= {"__slots__": (), "__signature__": None, _WRITABLE: True}
    return type(
        native.__name__, (native,), members | {name: _Field(name, values) for name in names}
    )


class _Field:
    """A field of a subclass's instances. ``values`` returns the `dict` that an instance holds."""

    def __init__(self, name: str, values: Callable[[object], dict[str, object]]) -> None:
        self._name, self._values = name, values

    def __get__(self, instance: object, owner: type | None = None) -> object:
        # On the class, `dataclass` would take any result as the default of a redeclared field.
        if instance is None or self._name not in (values := self._values(instance)):
            raise AttributeError(self._name)
        return values[self._name]

    def __set__(self, instance: object, value: object) -> None:
        self._values(instance)[self._name] = value


def _picklable(value: object) -> object:
    return dict(value) if type(value) is MappingProxyType else value


def _refuse_assignment(_: object, name: str, __: object) -> None:
    raise dataclasses.FrozenInstanceError(f"cannot assign to field {name!r}")


def _refuse_deletion(_: object, name: str) -> None:
    raise dataclasses.FrozenInstanceError(f"cannot delete field {name!r}")
