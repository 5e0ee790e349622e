"""The types of what a call carries: its payload and its metadata."""

import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, Protocol, TypeAlias

from ztransport._base.buffers import is_buffer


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
