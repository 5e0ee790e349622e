"""What introspection sees: the types that a call carries, and the modules of public names."""

import inspect
import sys
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, ForwardRef, Protocol, TypeAlias, TypeVar

from ztransport._buffers import is_buffer


class _BufferType(type):
    def __instancecheck__(cls, value: object) -> bool:
        return is_buffer(value)


class AnyBuffer(metaclass=_BufferType):
    """Any object with the buffer protocol. Python 3.11 has no ``collections.abc.Buffer``."""


if sys.version_info >= (3, 12):
    from collections.abc import Buffer as Buffer
elif TYPE_CHECKING:
    from typing_extensions import Buffer as Buffer
else:
    Buffer = AnyBuffer

if TYPE_CHECKING and sys.version_info < (3, 12):

    class _Array(Protocol):
        """A NumPy array, whose stubs have ``__buffer__`` only from Python 3.12 on."""

        @property
        def __array_interface__(self) -> Any: ...

    _Sendable: TypeAlias = Buffer | _Array
else:
    _Sendable = Buffer

Payload: TypeAlias = _Sendable
"""The body of a message: `bytes` or any other buffer, such as a NumPy array.

Programs import `Buffer` under this name, because they pass payloads to functions such as
``hashlib.sha256``. Only a type checker for Python 3.11 sees a difference.
"""

Metadata: TypeAlias = Mapping[str, bytes] | Sequence[tuple[str, bytes]]
"""A call's metadata: a mapping or, for gRPC servers only, pairs in which a name may repeat."""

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
    """Tie annotations to the class's file. Strings are resolved in whatever ``__module__`` is."""
    annotations, fields = inspect.get_annotations(cls), getattr(cls, "__dataclass_fields__", {})
    for name, hint in annotations.items():
        if isinstance(text := getattr(hint, "__forward_arg__", hint), str):
            annotations[name] = ForwardRef(text, module=cls.__module__, is_class=True)
            if name in fields:
                fields[name].type = annotations[name]
    cls.__annotations__ = annotations
