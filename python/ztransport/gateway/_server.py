"""The gateway's server: it routes each call to the broker of its partition."""

from __future__ import annotations

import dataclasses
import logging
import sys
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Final, Unpack

import trio

import ztransport as zt
from ztransport import serving
from ztransport._base.public import public
from ztransport._broker import lane_wire, layouts, refusals, wire
from ztransport._broker.delegation import Delegation
from ztransport._broker.departures import Departures
from ztransport._core import progress
from ztransport._core.redial import Backoff
from ztransport._tls.settings import TLSConfig, for_both_sides
from ztransport.config import DRAIN_TIMEOUT_SECONDS, NodeSettings
from ztransport.gateway._lanes import GatewayLanes
from ztransport.gateway._names import Names
from ztransport.gateway._register import Register
from ztransport.topics import partition_of
from ztransport.topics._partition import PARTITIONS_MAX

_logger = logging.getLogger("ztransport.gateway")

UNREACHABLE: Final = (zt.ConnectFailed, zt.ConnectionLost, zt.HandshakeTimeout, zt.ShuttingDown)
"""The errors of a broker that is down, stalled or shutting down, and may come back."""

REDIAL_SECONDS: Final = 0.5
"""With the default redial limits, the longest pause between attempts to connect to a broker that
was never reached, or whose peer has closed for good.
"""

OPEN_TIMEOUT_SECONDS: Final = 5.0
"""How long a stream may wait to be opened at a broker."""

LINGER_SECONDS: Final = 4.0
"""After a stream is reset, how long the gateway keeps trying to deliver its remaining messages to a
receiver that makes no progress.
"""

WAITING_MAX: Final = 8_192
"""The default maximum of requests that wait for one broker."""

NEGOTIATED: Final = ("version", "cipher_suite", "group")
"""The reported fields of a TLS session."""

RELAYS_MAX: Final = 4_096
"""The default maximum of forwarded streams: four times what one client may open."""

IDLE_SECONDS: Final = 1.0
"""The gateway has a separate broker connection for each client's streams. It closes after one to
two of these periods without a stream.
"""

_TOPIC_STREAMS: Final = ("publish", "subscribe")

_FINISH_SECONDS_MAX: Final = 1.0
"""How long a stop, or a move to another broker, waits for running requests."""

_FINISH_POLL_SECONDS: Final = 0.01

_COLLECT_SECONDS_MIN: Final = 0.25
_COLLECT_SECONDS_MAX: Final = 3.0
"""The bounds of a stop's wait for delayed acknowledgements, which ``drain_timeout`` sets."""


def _unreachable_at(address: str) -> zt.Error:
    return zt.ConnectFailed(f"the broker at {address}{refusals.UNREACHABLE}").passed_on()


@public("ztransport.gateway")
class Gateway:
    """Routes the calls that a node receives to brokers. Create one with `open_gateway`."""

    def __init__(self, node: zt.Node, brokers: Brokers, relays_max: int) -> None:
        self.node = node
        """The node that clients dial."""
        self.brokers = brokers
        """The brokers to which calls are forwarded."""
        self._relays_max = relays_max
        self._relays: set[trio.CancelScope] = set()
        self._relay_ended = trio.lowlevel.ParkingLot()
        self._is_stopping = False
        brokers._report_with(node)
        node.handle_prefix("", brokers.forward)
        lanes = GatewayLanes(node, brokers, lambda: _is_standard(brokers))
        node._handle(layouts.SUBJECT, partial(self._receive_layout, lanes), False)
        brokers._tasks.start_soon(brokers._announcer.run, lanes.divide, self._copy_register)
        for subject in _TOPIC_STREAMS:  # A prefix handler of the program must not replace these.
            node.handle_stream(subject, self._relay)
        node.handle_stream_prefix("", self._relay)
        node._keep_grpc_unary("")

    @property
    def relays_count(self) -> int:
        """The number of streams that are being forwarded."""
        return len(self._relays)

    def _receive_layout(self, lanes: GatewayLanes, message: zt.Message) -> bytes:
        """Record the layout of a gateway in front of this one, and reply with our lane count."""
        partitions = layouts.decode(message.payload).partitions
        self.brokers._partitions_check.note(message.peer, partitions)
        return lane_wire.NUMBER.pack(lanes.count)

    async def _copy_register(self, number: int, may_be_broker: bool) -> None:
        is_needed = may_be_broker and _is_standard(self.brokers)
        await self.brokers._register.settle(number, must_copy=is_needed)

    async def _relay(self, stream: zt.Stream) -> None:
        metadata = stream.metadata
        is_query = stream.subject == "subscribe" and wire.is_partitions_query(metadata)
        if not is_query and self.brokers._is_unsettled(stream.subject, metadata):
            await self.brokers._register.wait_briefly(metadata)
        if self._is_stopping:
            raise zt.ShuttingDown(refusals.GATEWAY_STOPPING).passed_on()
        if is_query:
            await stream.send(wire.PARTITIONS.pack(self.brokers.partitions))
            return
        if self.relays_count >= self._relays_max:
            text = f"the gateway relays {self._relays_max} streams: relays_max"
            raise zt.Overloaded(text).passed_on()
        with trio.CancelScope() as scope:
            self._relays.add(scope)
            try:
                async with self.brokers.onward(stream) as onward:
                    try:
                        await _join(stream, onward)
                    finally:
                        if scope.cancel_called:
                            await _collect_acknowledgements(stream, onward)
            except zt.Error as error:
                error.passed_on()
                raise
            finally:
                self._relays.remove(scope)
                self._relay_ended.unpark_all()
        if scope.cancelled_caught:
            # A retry is not known to be safe, because the broker may have seen the stream.
            raise zt.ShuttingDown(refusals.GATEWAY_STOPPING, "unknown").passed_on()

    def stop_relays(self) -> None:
        """End all forwarded streams with `ShuttingDown`, and refuse new ones.

        Each subscription first forwards the acknowledgements that its subscriber has delayed.
        """
        self._is_stopping = True
        for relay in self._relays:
            relay.cancel()

    async def _finish_requests(self, seconds: float) -> None:
        """Begin the drain, and wait up to ``seconds`` for the requests that are running.

        Ending thousands of streams keeps the loop busy, and would delay their replies.
        """
        # Under a mock clock, polling would never end.
        if not (self._relays and seconds > 0 and self.node._driver.is_real_time()):
            return
        self._is_stopping = True
        with trio.move_on_after(seconds, shield=True), suppress(zt.Closed):
            self.node._drain()
            while True:
                await trio.sleep(_FINISH_POLL_SECONDS)
                if not any(peer._running_requests for peer in self.brokers.peers.values()):
                    return

    async def _wait_relays_ended(self, seconds: float) -> None:
        with trio.move_on_after(seconds, shield=True):
            while self._relays:
                await self._relay_ended.park()


async def _collect_acknowledgements(client: zt.Stream, broker: zt.Stream) -> None:
    """Forward a subscriber's delayed acknowledgements, so that the broker redelivers nothing."""
    broker._forward_laziness(None)
    if client.acknowledged_count < client.sent_count and not client.is_closed:
        # The subscriber may never process all that was sent. It flushes its acknowledgements when
        # lazy mode is turned off, so they arrive before its reply to this request.
        with trio.CancelScope(shield=True), suppress(zt.Error):
            await client.peer.request("zt/ping", b"", timeout=_COLLECT_SECONDS_MAX)
    broker.acknowledge(client.acknowledged_count)


async def _join(client: zt.Stream, broker: zt.Stream) -> None:
    """Forward both directions, so that each side sees what it would see without a gateway."""
    directions = (client, broker), (broker, client)
    broker._forward_laziness(client)
    try:
        async with serving.tasks() as tasks:
            # One direction runs in this task, because unwinding tasks and nurseries takes most of
            # the time of a gateway's shutdown.
            tasks.start_soon(_forward, client, broker, tasks)
            await _forward(broker, client, tasks)
    except zt.Error:
        for source, sink in directions:
            if source.is_peer_finished:
                with suppress(zt.Error):
                    await _forward_rest(source, sink)
        raise


async def _forward_rest(source: zt.Stream, sink: zt.Stream) -> None:
    """Forward the remaining messages of a stream that finished before its reset.

    It gives up when ``sink`` makes no progress for `LINGER_SECONDS`.
    """
    watch = progress.Watch(sink, LINGER_SECONDS)
    while (pause := watch.pause()) > 0:
        sent_count = sink.sent_count
        with trio.move_on_after(pause):
            await source.forward(sink)
            sink.finish()
            return
        if sink.sent_count > sent_count:
            watch.restart()


async def _forward(source: zt.Stream, sink: zt.Stream, tasks: trio.Nursery) -> None:
    """Forward one direction's messages and end, and relay the sink's acknowledgements back."""
    relaying = trio.CancelScope()

    async def relay_acknowledgements() -> None:
        with relaying:
            await _acknowledge(source, sink)

    tasks.start_soon(relay_acknowledgements)
    try:
        await source.forward(sink)
        # The end must not overtake acknowledgements that the other direction has yet to relay.
        sink.acknowledge(source.acknowledged_count)
        sink.finish()
        await sink.acknowledged(sink.sent_count)
        relaying.cancel()
    finally:
        source.acknowledge(sink.acknowledged_count)


async def _acknowledge(source: zt.Stream, sink: zt.Stream) -> None:
    """Relay acknowledgements until ``sink`` is complete, and raise its error if it fails."""
    source.acknowledge(sink.acknowledged_count)
    try:
        with sink.on_acknowledged(source.acknowledge):
            await sink.acknowledged(sys.maxsize)
    except zt.Closed:
        if sink._is_broken_off:
            raise


async def _forward_end(client: zt.Stream, broker: zt.Stream) -> None:
    """End the broker's side of a relayed stream so that the broker learns why it has ended."""
    if client.subject == "subscribe" and client.is_closed_by_peer:
        await broker.__aexit__(None, None, None)  # `close` would see the exception, and abort.
        return
    error = refusals.error_of(client)
    if error is not None and client._is_broken_off and not client._has_peer_left:
        broker.reset(error.passed_on())


class _Upstream:
    """The connection to one broker for the streams of one client."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._dialled = trio.Event()
        self._streams_count = 0
        self._ended = trio.lowlevel.ParkingLot()
        self._departures = Departures()
        self._was_used = True
        self.peer: zt.Peer | None = None

    @asynccontextmanager
    async def onward(
        self, stream: zt.Stream, metadata: dict[str, bytes]
    ) -> AsyncIterator[zt.Stream]:
        self._streams_count += 1
        try:
            async with AsyncExitStack() as stack:
                stack.push_async_exit(onward := await self._open(stream, metadata))
                if stream.subject == "subscribe":
                    stack.enter_context(self._departures.of(stream))
                try:
                    yield onward
                except BaseException:
                    await _forward_end(stream, onward)
                    raise
        finally:
            self._streams_count -= 1
            self._was_used = True
            self._ended.unpark_all()

    async def _open(self, stream: zt.Stream, metadata: dict[str, bytes]) -> zt.Stream:
        with trio.move_on_after(OPEN_TIMEOUT_SECONDS):
            await self._dialled.wait()
            if self.peer is None:
                raise _unreachable_at(self._address)
            if stream.subject == "subscribe":
                await self._departures.wait()
            return await self.peer.open_stream(stream.subject, stream.payload, metadata=metadata)
        raise zt.Overloaded(refusals.BROKER_SILENT).passed_on()

    async def keep(self, node: zt.Node, client: zt.Peer) -> None:
        """Connect to the broker, and wait until the connection is no longer needed.

        That is when dialling has failed, no stream has used it for a while, or the client is gone
        and the end of each of its streams has been forwarded.
        """
        try:
            self.peer = await node.connect(
                self._address, pool=str(id(self)), wait=OPEN_TIMEOUT_SECONDS
            )
        except zt.Error as error:
            _logger.warning("cannot connect to broker %s for streams: %s", self._address, error)
        self._dialled.set()
        is_needed = True
        while is_needed and client.is_up:
            self._was_used = False
            with trio.move_on_after(IDLE_SECONDS):
                await client.wait_closed()
            is_needed = self.peer is not None and (self._was_used or self._streams_count > 0)
        while self.peer is not None and self._streams_count > 0:
            await self._ended.park()

    async def aclose(self) -> None:
        if self.peer is not None:
            await self.peer.aclose()


@public("ztransport.gateway")
class Brokers:
    """The brokers behind a gateway: partition *p* is at number *p* modulo their count."""

    def __init__(
        self, node: zt.Node, addresses: Sequence[str], partitions: int, tasks: trio.Nursery
    ) -> None:
        if not addresses or not 1 <= partitions <= PARTITIONS_MAX:
            raise zt.ConfigurationError(
                "give the address of at least one broker, and at least one partition, but at most"
                f" {PARTITIONS_MAX}"
            )
        self._node = node
        self._addresses = addresses
        self._tasks = tasks
        self._upstreams: dict[tuple[zt.Peer, str], _Upstream] = {}
        self.count = len(addresses)
        """The number of brokers."""
        self.partitions = partitions
        """The number of partitions of each topic."""
        self.peers: dict[int, zt.Peer] = {}
        """The brokers that were reached, by their number."""
        self._dial_errors: dict[int, zt.Error] = {}
        self._announcer = layouts.Announcer(node, self.peers, self.count, partitions)
        self._register = Register(self.peers, self.count, partitions)
        self._partitions_check = layouts.PartitionsCheck(
            f"the gateway {node.node_id!r}", partitions
        )
        self._stamp = layouts.stamp(partitions)
        self._trust(())

    def _trust(self, gateways: Iterable[str]) -> None:
        """Set which peers are gateways in front of this one, and may subscribe for others."""
        self._delegation = Delegation(gateways, self._node)

    @property
    def away(self) -> dict[int, zt.Error]:
        """An error for each broker that is unreachable now, by its number."""
        lost = [number for number, peer in self.peers.items() if peer.is_away]
        return {number: self._unreachable(number) for number in lost} | self._dial_errors

    def _unreachable(self, number: int) -> zt.Error:
        return _unreachable_at(self._addresses[number])

    def _report_with(self, node: zt.Node) -> None:
        """Include the dialling node in the metrics, TLS reloads and crash of ``node``."""
        node._companion = f"{node.node_id}-brokers", self._node

    def forward(self, message: zt.Message) -> None:
        """Forward a message to the broker of its partition. Raises like `of`."""
        metadata = message.metadata
        try:
            if is_publish := message.subject == "publish":
                self._partitions_check.check(message.peer, metadata)
            broker = self.of(metadata)
        except zt.Error:
            message._note_refused()  # A one-way message counts as undelivered.
            raise
        message._forward_or_give_up(broker, self._stamp if is_publish else None)

    def onward(self, stream: zt.Stream) -> AbstractAsyncContextManager[zt.Stream]:
        """Reopen a client's stream at the broker of its partition, as a context manager.

        Raises like `of`, `Overloaded` if the broker does not accept it in time, and `NotAuthorized`
        if the client may not subscribe in the name that it gives.
        """
        metadata = self._onward_metadata(stream)
        address = str(self.of(stream.metadata).address)
        key = stream.peer, address
        if key not in self._upstreams:
            self._upstreams[key] = _Upstream(address)
            self._tasks.start_soon(self._keep_upstream, self._upstreams[key], *key)
        return self._upstreams[key].onward(stream, metadata)

    def _onward_metadata(self, stream: zt.Stream) -> dict[str, bytes]:
        """Return a stream's metadata, in which the gateway has set the keys that brokers trust."""
        self._partitions_check.check_stream(stream)
        metadata = stream.metadata
        metadata.pop(wire.GATEWAY_KEY, None)
        if stream.subject in _TOPIC_STREAMS:
            metadata[wire.GATEWAY_KEY] = self._announcer.token(follows_layout=_is_standard(self))
        if self._is_unsettled(stream.subject, metadata):
            metadata[wire.UNSETTLED_KEY] = b""
        # The subscriber's name is checked on any subject, because a broker's own handler may turn
        # any stream into a subscription.
        if stream.subject == "subscribe" or wire.SUBSCRIBER_KEY in metadata:
            metadata[wire.SUBSCRIBER_KEY] = self._delegation.name_of(stream).encode()
        return metadata

    def _is_unsettled(self, subject: str, metadata: dict[str, bytes]) -> bool:
        """Whether a stream has a start, and goes to a broker that may not know its name yet."""
        has_start = subject == "subscribe" and wire.START_KEY in metadata
        return has_start and _is_standard(self) and self._register.is_unsettled(metadata)

    async def _keep_upstream(self, upstream: _Upstream, client: zt.Peer, address: str) -> None:
        await upstream.keep(self._node, client)
        if self._upstreams.get((client, address)) is upstream:
            del self._upstreams[client, address]
        await upstream.aclose()

    def _stream_peers(self) -> list[tuple[str, zt.Peer]]:
        return [
            (address, upstream.peer)
            for (_, address), upstream in self._upstreams.items()
            if upstream.peer is not None
        ]

    async def _replace(self, stale: Collection[zt.Peer]) -> None:
        """Close connections once their requests have ended, and refuse new ones as retry-safe."""
        for number in [number for number, peer in self.peers.items() if peer in stale]:
            del self.peers[number]
            self._dial_errors[number] = self._unreachable(number)
        self._upstreams = {
            key: upstream for key, upstream in self._upstreams.items() if upstream.peer not in stale
        }
        with trio.move_on_after(_FINISH_SECONDS_MAX):
            while any(peer._running_requests for peer in stale):  # noqa: ASYNC110 - no event
                await trio.sleep(_FINISH_POLL_SECONDS)
        for peer in stale:
            peer._close()

    def of(self, metadata: dict[str, bytes]) -> zt.Peer:
        """Return the broker of a message's partition.

        Raises `Rejected` for an invalid partition, and `ConnectFailed` if it is unreachable.
        """
        return self.at(partition_of(metadata, self.partitions) if metadata else 0)

    def at(self, partition: int) -> zt.Peer:
        """Return the broker of a partition. Raises `ConnectFailed` if it is unreachable."""
        peer = self.peers.get(partition % self.count)
        if peer is None or peer.is_away:
            raise self._unreachable(partition % self.count)
        return peer

    async def stay_connected(
        self, number: int, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Dial a broker, and keep redialling it.

        An invalid address is raised, and so is a refused handshake if the first attempt at every
        broker ends in one. Other errors are only logged, so that the remaining brokers are served.
        """
        address, has_started = self._addresses[number], False
        dial = partial(self._node.connect, address)
        backoff = Backoff(self._node._limits, trio.current_time, REDIAL_SECONDS)

        def tried() -> None:
            nonlocal has_started
            if not has_started:
                has_started = True
                task_status.started()

        def failed(error: zt.Error, _pause: float) -> None:
            if not has_started and self._is_misconfigured(error):
                raise error
            if str(error) != str(self._dial_errors.get(number)):
                _logger.warning("cannot reach broker %s: %s; retrying", address, error)
            self._dial_errors[number] = error
            tried()

        while True:
            peer = self.peers[number] = await backoff.retry(dial, failed, trio.sleep)
            self._announcer.note_dialled()
            if self._dial_errors.pop(number, None) is not None:
                _logger.warning("connected to broker %s", address)
            tried()
            await peer.wait_closed()
            backoff.reset()

    def _is_misconfigured(self, error: zt.Error) -> bool:
        """Whether a failed first dial shows that the gateway itself is at fault."""
        errors = [error, *self._dial_errors.values()]
        refused = sum(not isinstance(failure, UNREACHABLE) for failure in errors)
        return refused == self.count or isinstance(error, zt.ConfigurationError)

    def described(self) -> list[dict[str, object]]:
        """Return each broker's address, and its TLS parameters or why it is unreachable."""
        away = self.away
        return [self._described(number, away.get(number)) for number in range(self.count)]

    def _described(self, number: int, error: zt.Error | None) -> dict[str, object]:
        found: dict[str, object] = {"address": self._addresses[number]}
        if error is not None:
            return {**found, "away": str(error)}
        tls = self.peers[number].tls
        agreed = tls and {key: getattr(tls, key) for key in NEGOTIATED}
        return {**found, "negotiated": agreed}


_ROUTING: Final = (Brokers.forward, Brokers.of, Brokers.at)


def _is_standard(brokers: Brokers) -> bool:
    """Whether the program has overridden none of the methods that route a message."""
    return all(getattr(brokers, method.__name__) == method.__get__(brokers) for method in _ROUTING)


@public("ztransport.gateway")
@asynccontextmanager
async def open_brokers(
    addresses: Sequence[str],
    partitions: int,
    open_node: Callable[..., AbstractAsyncContextManager[zt.Node]],
) -> AsyncIterator[Brokers]:
    """Keep a connection to each broker for the duration of an ``async with`` block.

    The block begins when each was tried once.
    """
    async with open_node(None) as dialler, serving.tasks() as tasks:
        brokers = Brokers(dialler, addresses, partitions, tasks)
        async with serving.tasks() as tried:
            for number in range(len(addresses)):
                tried.start_soon(tasks.start, _connect_until_closed, brokers, number)
        tasks.start_soon(Names(brokers).follow)
        yield brokers
        tasks.cancel_scope.cancel()


async def _connect_until_closed(
    brokers: Brokers, number: int, *, task_status: trio.TaskStatus[None]
) -> None:
    with suppress(zt.Closed):  # A test has crashed the gateway.
        await brokers.stay_connected(number, task_status=task_status)


@public("ztransport.gateway")
@asynccontextmanager
async def open_gateway(
    address: str | None,
    *,
    brokers: Sequence[str],
    cluster: str,
    node_id: str,
    tls: TLSConfig | None,
    partitions: int = 1,
    waiting_max: int = WAITING_MAX,
    relays_max: int = RELAYS_MAX,
    gateways: Iterable[str] = (),
    limits: zt.Limits | None = None,
    drain_timeout: float = DRAIN_TIMEOUT_SECONDS,
    **settings: Unpack[NodeSettings],
) -> AsyncIterator[Gateway]:
    """Run a gateway for the duration of an ``async with`` block.

    ``brokers`` are the addresses to dial; the block begins when each was tried once. ``partitions``
    must match the brokers' setting. ``tls``, ``limits`` and further ``settings`` of
    `ztransport.open_node` apply to both sides. On exit, running requests get up to a second
    before the streams are ended, and then ``drain_timeout`` seconds to finish.

    Clients get `Overloaded` when ``waiting_max`` requests wait for one broker, or ``relays_max``
    streams are open. If the handshake with every broker is refused at startup, this raises that
    error.

    ``gateways`` lists the node ids of outer gateways, which may subscribe in the name of others, or
    patterns such as ``"gate-*"``. Without ``gateways``, every peer may subscribe in the name of
    others. But if ``tls`` has ``node_identities``, only the listed gateways have that right.
    """
    limits = limits or zt.Limits()
    open_node = partial(
        zt.open_node,
        cluster=cluster,
        node_id=node_id,
        tls=for_both_sides(tls),
        drain_timeout=drain_timeout,
        **settings,
    )
    dialling = dataclasses.replace(limits, pending_calls_max=waiting_max)
    async with (
        open_brokers(brokers, partitions, partial(open_node, limits=dialling)) as known,
        open_node(address, limits=limits) as node,
    ):
        known._trust(gateways)
        gateway = Gateway(node, known, relays_max)
        try:
            yield gateway
        finally:
            await gateway._finish_requests(min(_FINISH_SECONDS_MAX, drain_timeout / 5))
            gateway.stop_relays()
            with suppress(zt.Closed):  # With a handler, the dialler would wait for frozen brokers.
                known._node._remove_handler(lane_wire.STOPPING)
            if drain_timeout < _COLLECT_SECONDS_MIN:
                await gateway._wait_relays_ended(_COLLECT_SECONDS_MIN - drain_timeout)


@public("ztransport.gateway")
def main(arguments: Sequence[str] | None = None) -> None:
    """Run the command ``ztransport gateway`` until it is stopped."""
    serving.run_command("gateway", arguments)
