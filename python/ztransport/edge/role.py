"""The edge: client applications on one side, brokers on the other.

    async with open_edge(
        "0.0.0.0:26500",
        brokers=["b1:9000", "b2:9000"],
        cluster="c",
        node_id="edge",
        tls=tls,
        authentication=Authentication([Tokens(issuer="https://id.example", audience="zeebe")]),
        access=Access("access.toml"),
    ):
        await trio.sleep_forever()

Clients speak gRPC. Each call passes interceptors: the audit log, authentication, the access table,
and then those of the program in their order. Then it goes to a broker:

- **Zeebe's calls** go to the broker of their partition. Those that wait for jobs wait here.
  ``Topology`` is answered here.
- **Calls of other services** go where ``key`` or ``partition`` in their headers choose, as at a
  `ztransport.gateway`. Only unary calls are passed on.

A broker gets each call as a request on its method's name, with the client's message as payload, the
client's headers, and the name of the caller as ``caller``. (docs/guide/edge.md)
"""

from __future__ import annotations

import itertools
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

import ztransport as zt
from ztransport import serving
from ztransport.config import DRAIN_TIMEOUT_SECONDS
from ztransport.edge import jobs, zeebe
from ztransport.edge.access import Access
from ztransport.edge.calls import CALLER, Call, chained
from ztransport.edge.jobs import Jobs
from ztransport.gateway import open_brokers
from ztransport.topics import partition_of

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence
    from typing import Unpack

    from ztransport.cluster._base import Cluster
    from ztransport.config import NodeSettings
    from ztransport.edge.calls import Interceptor, Proceed
    from ztransport.gateway import Brokers
    from ztransport.security import TLSConfig

CALL_SECONDS_MAX: Final = 60.0
"""How long a broker may take for a call whose client names no deadline."""

STREAMS_MAX: Final = 16_384
"""Workers that one client connection may have waiting, unless told otherwise."""

TOPOLOGY: Final = f"{zeebe.SERVICE}/Topology"


class Edge:
    """Takes clients' calls and passes them on; `open_edge` makes one."""

    def __init__(self, node: zt.Node, brokers: Brokers, waiting: Jobs) -> None:
        self.node = node
        """The node that clients call."""
        self.brokers = brokers
        self.membership: Cluster | None = None
        """The membership of `node`, if the program has opened one.

        ``Topology`` then shows the brokers that are members, and without it those that are
        connected.
        """
        self._jobs = waiting
        self._turns = itertools.count()

    def serve(self, interceptors: Sequence[Interceptor]) -> None:
        """Begin to take calls, which pass ``interceptors`` in their order."""
        self._tables = [step for step in interceptors if isinstance(step, Access)]
        self._proceed = chained(interceptors, self._pass_on)
        self.node.handle_prefix("", self._answer)
        for method in (jobs.ACTIVATE, jobs.STREAM):
            self.node.handle_stream(method, self._stream)

    async def find_resource(self, call: Call, proceed: Proceed) -> bytes:
        """Find out what a call is about: rules and the audit log want to know."""
        subject = zeebe.subject_of(call.method, call.payload)
        if subject is not None:
            call.resource, call.partition = subject.resource, subject.partition
            call.details |= subject.details
            if subject.job and all(one.may_try(call.caller, call.method) for one in self._tables):
                call.resource = await self._jobs.type_of(subject.job)
            elif subject.correlation is not None:
                key = {"key": subject.correlation}
                call.partition = partition_of(key, self.brokers.partitions) + 1
        return await proceed(call)

    async def _answer(self, message: zt.Message) -> bytes:
        call = Call(
            message.subject, message.payload, message.metadata, message.peer, message.deadline
        )
        return await self._relay(call)

    async def _stream(self, stream: zt.Stream) -> None:
        payload = await anext(stream, b"")
        call = Call(stream.subject, payload, stream.metadata, stream.peer, stream.deadline, stream)
        await self._relay(call)

    async def _relay(self, call: Call) -> bytes:
        try:
            return await self._proceed(call)
        except zt.Error as error:
            error.passed_on()
            raise

    async def _pass_on(self, call: Call) -> bytes:
        if call.method in {jobs.ACTIVATE, jobs.STREAM}:
            await self._jobs.answer(call)
            return b""
        if call.method == TOPOLOGY:
            return self._topology()
        headers = call.metadata
        headers.pop(CALLER, None)
        headers |= call.caller.header
        left = CALL_SECONDS_MAX
        if call.deadline is not None:
            left = max(0.0, call.deadline - trio.current_time())
        broker = self._broker(call)
        call.record("STARTED")
        return await broker.request(call.method, call.payload, timeout=left, metadata=headers)

    def _broker(self, call: Call) -> zt.Peer:
        """Choose who gets a call. Raises `ConnectFailed` if it is away."""
        if not call.method.startswith(zeebe.SERVICE):
            return self.brokers.of(call.metadata)
        if call.partition:
            return self.brokers.at(call.partition - 1)
        up = [broker for broker in self.brokers.peers.values() if not broker.is_away]
        return up[next(self._turns) % len(up)] if up else self.brokers.at(0)

    def _is_there(self, broker: zt.Peer) -> bool:
        if self.membership is None:
            return not broker.is_away
        return any(member.name == broker.node_id for member in self.membership.members)

    def _topology(self) -> bytes:
        """Tell clients which brokers are there, and which partitions they have."""
        known = self.brokers
        answer = zeebe.TopologyResponse(
            clusterSize=known.count,
            partitionsCount=known.partitions,
            replicationFactor=1,
            gatewayVersion=zeebe.GATEWAY_VERSION,
        )
        for number, broker in sorted(known.peers.items()):
            if self._is_there(broker):
                host, _, port = (broker.address or "").rpartition(":")
                told = answer.brokers.add(nodeId=number, host=host)
                told.port = int(port) if port.isdigit() else 0
                told.version = zeebe.GATEWAY_VERSION
                for partition in range(number, known.partitions, known.count):
                    told.partitions.add(partitionId=partition + 1)
        found: bytes = answer.SerializeToString()
        return found


@asynccontextmanager
async def open_edge(
    address: str,
    *,
    brokers: Sequence[str],
    cluster: str,
    node_id: str,
    tls: TLSConfig | None,
    access: Interceptor,
    authentication: Interceptor | None = None,
    audit: Interceptor | None = None,
    interceptors: Sequence[Interceptor] = (),
    partitions: int = 1,
    limits: zt.Limits | None = None,
    drain_timeout: float = DRAIN_TIMEOUT_SECONDS,
    **settings: Unpack[NodeSettings],
) -> AsyncIterator[Edge]:
    """Take the calls of client applications for the time of an ``async with`` block.

    ``brokers`` are addresses to dial; the block begins when each was tried once. ``partitions`` is
    their own number of them. ``access`` is an `Access`, without ``authentication`` every caller is
    anonymous, and ``audit`` is an `AuditLog`. Further ``interceptors`` come after them. ``tls`` and
    ``settings`` of `ztransport.open_node` hold for both sides.

    Leaving the block ends polls and job streams, whose clients come again, and lets other calls
    finish for at most ``drain_timeout`` seconds.
    """
    if not callable(access):
        raise zt.ConfigurationError('access is an interceptor, such as Access("access.toml")')
    settings.setdefault("protocols", ("zt/1", "grpc"))
    limits = limits or zt.Limits(streams_max=STREAMS_MAX)
    open_node = partial(
        zt.open_node,
        cluster=cluster,
        node_id=node_id,
        tls=tls,
        drain_timeout=drain_timeout,
        limits=limits,
        **settings,
    )
    async with open_brokers(brokers, partitions, open_node) as known, serving.tasks() as tasks:
        waiting = Jobs(tasks, known)
        async with serving.tasks() as listening:
            for number in range(known.count):
                listening.start_soon(waiting.listen, number)
            async with open_node(None) as node:
                edge = Edge(node, known, waiting)
                first = [step for step in (audit, authentication) if step is not None]
                edge.serve([*first, edge.find_resource, access, *interceptors])
                await node.listen(address)
                try:
                    yield edge
                finally:
                    waiting.close()
            listening.cancel_scope.cancel()
