"""The types of what a call carries, as objects that annotations resolve to at run time."""

import sys
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, TypeAlias

from ztransport._buffers import is_buffer


class _BufferType(type):
    def __instancecheck__(cls, value: object) -> bool:
        return is_buffer(value)


class AnyBuffer(metaclass=_BufferType):
    """Any object with the buffer protocol. Python 3.11 has no ``collections.abc.Buffer``."""


if sys.version_info >= (3, 12):
    from collections.abc import Buffer
elif TYPE_CHECKING:
    from typing_extensions import Buffer
else:
    Buffer = AnyBuffer

Payload: TypeAlias = Buffer
"""The body of a message: `bytes` or any other buffer, such as a NumPy array."""

Metadata: TypeAlias = Mapping[str, bytes] | Sequence[tuple[str, bytes]]
"""A call's metadata: a mapping or, for gRPC servers only, pairs in which a name may repeat."""
