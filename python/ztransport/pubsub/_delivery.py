"""The tuple in which a program gets a message.

Each partition has its own subclass, which holds the partition's number. So a delivery unpacks into
three values, and the number costs neither time nor memory.
"""

from __future__ import annotations

import operator
from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple

from ztransport._base.public import public


@public("ztransport.pubsub")
class Delivery(NamedTuple):
    """A message of a topic."""

    payload: bytes
    """What was published."""

    offset: int
    """Its number in its partition. Offsets begin again only in a new store."""

    position: bytes
    """The point after this message and all that came before it, at which `subscribe` can resume."""

    @property
    def partition(self) -> int:
        """Its partition's number, which identifies the message together with `offset`.

        Copies and pickles keep it. It is no part of the tuple, so comparisons ignore it, and it is
        0 in a delivery that a program has built.
        """
        return 0

    def __reduce__(self) -> tuple[object, ...]:
        # A pickle names only this class. For partition 0 it has no state, as in older releases.
        return Delivery, tuple(self), self.partition or None

    def __setstate__(self, partition: int) -> None:
        object.__setattr__(self, "__class__", delivery_class(partition))


def _delegate(operation: Callable[..., Any]) -> Any:
    """Return a method that applies ``operation`` to the equal `Delivery`."""

    def method(self: LazyDelivery, *arguments: object, **keywords: object) -> Any:
        plain = delivery_class(self.partition)(self.payload, self.offset, self.position)
        return operation(plain, *arguments, **keywords)

    return method


class LazyDelivery(Delivery):
    """A `Delivery` of a topic with many partitions, whose position is built only when it is read.

    In place of the position, its tuple holds the partition's number and the position's pieces,
    because hundreds of classes would be slower than one. It overrides each method of a tuple that
    would show those. Its copies are ordinary deliveries.
    """

    __slots__ = ()

    @property
    def position(self) -> bytes:
        """As `Delivery.position`."""
        shared: Any = tuple.__getitem__(self, 2)
        return b"".join(shared[1])

    @property
    def partition(self) -> int:
        """As `Delivery.partition`."""
        shared: Any = tuple.__getitem__(self, 2)
        return int(shared[0])

    __iter__, __getitem__ = _delegate(iter), _delegate(operator.getitem)
    __repr__, __hash__ = _delegate(repr), _delegate(hash)
    __eq__, __ne__ = _delegate(operator.eq), _delegate(operator.ne)
    __lt__, __le__ = _delegate(operator.lt), _delegate(operator.le)
    __gt__, __ge__ = _delegate(operator.gt), _delegate(operator.ge)
    __add__ = _delegate(operator.add)
    __radd__ = _delegate(lambda plain, other: other + plain)
    __mul__ = __rmul__ = _delegate(operator.mul)
    __contains__ = _delegate(operator.contains)
    count, index = _delegate(tuple.count), _delegate(tuple.index)
    _replace = __replace__ = _delegate(Delivery._replace)
    _make = Delivery._make  # type: ignore[assignment]


@cache
def delivery_class(partition: int) -> type[Delivery]:
    """Return the class of a partition's deliveries."""
    if partition == 0:
        return Delivery
    namespace = {"__slots__": (), "__module__": Delivery.__module__, "__doc__": Delivery.__doc__}
    return type(Delivery.__name__, (Delivery,), namespace | {"partition": partition})
