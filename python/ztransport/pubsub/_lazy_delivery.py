"""The delivery of a topic with many partitions, whose position is built only when it is read."""

from __future__ import annotations

import operator
from collections.abc import Callable
from typing import Any

from ztransport.pubsub._deliveries import Delivery


def _delegate(operation: Callable[..., Any]) -> Any:
    """Return a method that applies ``operation`` to the equal `Delivery`."""

    def method(self: LazyDelivery, *arguments: object) -> Any:
        return operation(Delivery(self.payload, self.offset, self.position), *arguments)

    return method


class LazyDelivery(Delivery):
    """A `Delivery` whose tuple holds a function that returns the position.

    It overrides each method of a tuple that would show that function. Its copies are ordinary ones.
    """

    __slots__ = ()

    @property
    def position(self) -> bytes:
        """As `Delivery.position`."""
        build: Any = tuple.__getitem__(self, 2)
        position: bytes = build()
        return position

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
    __reduce__ = _delegate(lambda plain: (Delivery, tuple(plain)))
    _make = Delivery._make  # type: ignore[assignment]
