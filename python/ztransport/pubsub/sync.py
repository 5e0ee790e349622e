"""`publish` and `subscribe` for blocking code, with the peers and groups of `ztransport.sync`.

::

    publish(gateway, "orders", b"tea")

    with subscribe(gateway, "orders") as orders:
        for order in orders:
            print(order.offset, order.payload)
            orders.acknowledge()

The arguments, errors and guarantees are those of `ztransport.pubsub`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from functools import partial
from time import monotonic
from typing import Any, Literal

import ztransport.sync as zt
from ztransport._base.buffers import snapshot
from ztransport.config import check_seconds
from ztransport.pubsub import _client
from ztransport.pubsub._blocking import Subscriber
from ztransport.pubsub._delivery import Delivery
from ztransport.pubsub._lanes import threads
from ztransport.pubsub._read_ahead import ReadAhead
from ztransport.pubsub._routes import route
from ztransport.pubsub._source import encoded
from ztransport.sync._loop import BackgroundLoop, OwnTimeout, retire_if_unused, time_left
from ztransport.sync._proxy import Handle

__all__ = ["Delivery", "Subscriber", "publish", "subscribe"]


def publish(
    peer: zt.Peer | zt.Group,
    topic: str,
    payload: zt.Payload,
    *,
    key: bytes | str | None = None,
    partition: int | None = None,
    timeout: float | None = 30.0,
) -> int:
    """Store a message at a broker, and return its offset, as `ztransport.pubsub.publish` does.

    Any thread may call it. If a signal's handler interrupts it, the message may still be queued.

    Args:
        peer: A blocking peer or group.
        topic: The topic's name. The broker creates it on first use.
        payload: The message, as `bytes` or another buffer.
        key: Selects the partition by its hash. Default: none.
        partition: Selects the partition by its number. Default: 0.
        timeout: Seconds for all attempts together. An enclosing `ztransport.sync.timeout` block
            can shorten it. Default: 30. `None` retries until ``peer`` is closed.

    Raises:
        Error: As for `ztransport.pubsub.publish`.

    Example::

        offset = publish(broker, "orders", b"tea", key="customer-12")
    """
    loop, server = _unwrap(peer)
    metadata = route(key, partition)
    metadata["topic"] = encoded(topic)
    if timeout is not None:
        check_seconds("timeout", timeout)
    seconds = time_left(timeout)
    if (subject := threads.open_subject(server, metadata)) is not None:
        began = monotonic()
        if (reply := threads.attempt(server, subject, payload, metadata, seconds)) is not None:
            return int.from_bytes(reply, "little")
        seconds = None if seconds is None else max(0.0, seconds - (monotonic() - began))
    # The payload is copied, because the background loop may still send it after an interrupted
    # caller has reused its buffer.
    payload = snapshot(payload)
    with OwnTimeout(seconds) as seconds:
        return loop.run(
            _client.publish, server, topic, payload, key=key, partition=partition, timeout=seconds
        )


@contextmanager
def subscribe(
    peer: zt.Peer | zt.Group,
    topic: str,
    *,
    name: str | None = None,
    durable: bool = True,
    shared: bool = False,
    hold: bool = False,
    partition: int | Literal["all"] | None = None,
    position: bytes | None = None,
    start: Literal["earliest", "latest"] | datetime | None = None,
    on_gap: Callable[[int | None], object] | None = None,
) -> Iterator[Subscriber]:
    """Subscribe for the duration of a ``with`` block, as `ztransport.pubsub.subscribe` does.

    A `ztransport.sync.timeout` block limits the wait for the broker, and for a message.

    Args:
        peer: A blocking peer or group.
        topic: The topic's name. The broker creates it on first use.
        name: Distinguishes several subscribers of one node and topic. Default: none.
        durable: With `False`, the subscriber is a view: it starts at the topic's end, and needs
            neither a name nor acknowledgements. Default: `True`.
        shared: With `True`, the processes that pass this name divide the partitions among them. It
            takes no ``position``. Default: `False`, so each process gets every message.
        hold: With `True`, any number of messages may be unacknowledged, also in several threads.
            Default: `False`, so each message or batch must be acknowledged before the next read.
        partition: Selects one partition by its number. Default: all partitions.
        position: A stored `Delivery.position` to resume after. Default: the committed offset.
        start: Where a view or a new name starts: ``"earliest"``, ``"latest"``, or a ``datetime``
            with a time zone. By default, a view starts at the end, and a new name gets the past.
        on_gap: A function that the reading thread calls before the first message after a gap, with
            the number of lost messages or `None`. By default, losses raise `Rejected` once.

    Raises:
        Error: As for `ztransport.pubsub.subscribe`.

    Example::

        with subscribe(broker, "orders") as orders:
            for order in orders:
                print(order.offset, order.payload)
                orders.acknowledge()
    """
    loop, server = _unwrap(peer)
    opening = partial(
        _client.open_subscription,
        server,
        topic,
        name,
        durable=durable,
        shared=shared,
        partition=partition,
        position=position,
        start=start,
    )
    ahead, is_closed = ReadAhead(loop, on_gap, durable=durable, hold=hold), False
    try:
        try:
            loop.run(ahead.open, opening)
            ahead.report_gaps()
            yield (subscriber := Subscriber(ahead, durable=durable, hold=hold))
            if durable and not ahead.is_closed:
                subscriber._warn_of_unacknowledged(topic)
        finally:
            # The subscription is closed even if an enclosing `timeout` has expired. A forked child
            # that exits its parent's block has no subscription to close, so its error is ignored.
            with suppress(zt.UsedAfterFork), OwnTimeout(None):
                loop.do_close(ahead.close)
            is_closed = True
            retire_if_unused(loop)
    finally:
        if not is_closed:  # A signal has interrupted the close, which would leave the name taken.
            with suppress(zt.Error, RuntimeError), OwnTimeout(None):
                loop.do_later(ahead.close)


def _unwrap(peer: object) -> tuple[BackgroundLoop, Any]:
    """Return the background loop of a blocking peer or group, and the loop's object for it."""
    if not isinstance(peer, Handle):
        raise zt.ConfigurationError(
            "pass a peer or group of ztransport.sync, or use ztransport.pubsub for an async one"
        )
    return peer._loop, peer._inner
