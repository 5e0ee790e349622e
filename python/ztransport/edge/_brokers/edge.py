"""The edge between client applications and brokers that are written with ztransport.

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

- **Zeebe's calls** go to the broker of their partition. Long polls wait at the edge.
  The edge answers ``Topology`` itself.
- **Calls of other services** go where ``key`` or ``partition`` in their headers choose, as at a
  `ztransport.gateway`. Only unary calls are forwarded.

A broker gets each call as a request on its method's name, with the client's message as payload, the
client's headers, and the caller's name and origin as ``caller`` and ``caller-origin``.
"""

from __future__ import annotations

import itertools
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Final, Unpack

import trio

import ztransport as zt
from ztransport import serving
from ztransport._base.public import public
from ztransport._base.types import Metadata
from ztransport._cluster.base import Cluster
from ztransport._errors import error_reply
from ztransport._tls.settings import TLSConfig, for_both_sides
from ztransport.config import DRAIN_TIMEOUT_SECONDS, NodeSettings
from ztransport.edge import zeebe
from ztransport.edge._brokers.jobs import Jobs
from ztransport.edge._calls import CALLER, CALLER_ORIGIN, Call, Interceptor, Proceed
from ztransport.edge._forwarding import Forwarder, Route, without_address
from ztransport.edge._front import Front, _default_limits, listener_tls
from ztransport.edge.zeebe import TOPOLOGY
from ztransport.gateway import Brokers, open_brokers
from ztransport.grpc import Status
from ztransport.topics import partition_of

__all__ = ["CALL_SECONDS_MAX", "TOPOLOGY", "Edge", "open_edge"]

CALL_SECONDS_MAX: Final = 60.0
"""The timeout of a call for which the client set no deadline. Any ``requestTimeout`` in its Zeebe
request is added.
"""


class _Brokers(Route[tuple[zt.Peer, float]]):
    """Sends each call to the broker of its partition, with a timeout."""

    def __init__(self, brokers: Brokers) -> None:
        self._brokers = brokers
        self._round_robin = itertools.count()

    async def choose(self, call: Call, seconds: float) -> tuple[zt.Peer, float]:
        timeout = CALL_SECONDS_MAX + call.wait if call.deadline is None else seconds
        return self._broker(call), timeout

    def _broker(self, call: Call) -> zt.Peer:
        """Return the broker for a call. Raises `ConnectFailed` if that broker is unreachable."""
        if not call.method.startswith(zeebe.SERVICE):
            return self._brokers.of(call.metadata)
        if call.partition:
            return self._brokers.at(call.partition - 1)
        up = [broker for broker in self._brokers.peers.values() if not broker.is_away]
        return up[next(self._round_robin) % len(up)] if up else self._brokers.at(0)

    def metadata(self, call: Call) -> Metadata:
        for name in (CALLER, CALLER_ORIGIN):
            call.metadata.pop(name, None)
        return call.metadata | call.caller.header

    def request(
        self, choice: tuple[zt.Peer, float], call: Call, metadata: Metadata
    ) -> Awaitable[bytes]:
        broker, timeout = choice
        return broker.request(call.method, call.payload, timeout=timeout, metadata=metadata)


@public("ztransport.edge")
class Edge(Front):
    """An edge that forwards clients' calls to ztransport brokers; `open_edge` creates one."""

    def __init__(self, node: zt.Node, brokers: Brokers, tasks: trio.Nursery) -> None:
        super().__init__(node)
        self.brokers = brokers
        brokers._report_with(node)
        self.membership: Cluster | None = None
        """The cluster membership of `node`, if the program has opened and assigned one.

        ``Topology`` then lists the brokers that are members, and otherwise those that are
        connected.
        """
        self._forwarder = Forwarder(_Brokers(brokers))
        self._jobs = Jobs(self._forwarder, tasks, self._admit_tenant, brokers)

    def _add_handlers(self) -> None:
        self.node.handle_prefix("", self._unary)

    def _can_forward(self) -> bool:
        return any(not broker.is_away for broker in self.brokers.peers.values())

    async def _locate(self, call: Call, subject: zeebe.Subject, proceed: Proceed) -> bytes:
        call.partition, call.wait = subject.partition, subject.wait
        if subject.job and self._may_try(call):
            if (job := await self._jobs.find(call, subject.job)) is None:
                call.denial = error_reply(Status.NOT_FOUND, f"there is no job {subject.job}")
            else:
                call.resource, call.tenants = job.type, job.tenants
        elif subject.correlation is not None:
            key = {"key": subject.correlation}
            call.partition = partition_of(key, self.brokers.partitions) + 1
        return await proceed(call)

    async def _forward(self, call: Call) -> bytes:
        if call.method == TOPOLOGY:
            return self._topology()
        try:
            if call.method not in zeebe.WORKER_CALLS:
                return await self._forwarder.unary(call)
            await self._jobs.answer(call)
        except zt.Error as error:
            error.text = without_address(call, error, "broker")
            error.passed_on()
            raise
        return b""

    def _is_available(self, broker: zt.Peer) -> bool:
        if self.membership is None:
            return not broker.is_away
        return any(member.name == broker.node_id for member in self.membership.members)

    def _topology(self) -> bytes:
        """Describe the available brokers and their partitions."""
        known = self.brokers
        answer = zeebe.TopologyResponse(
            clusterSize=known.count,
            partitionsCount=known.partitions,
            replicationFactor=1,
            gatewayVersion=zeebe.GATEWAY_VERSION,
        )
        for number, broker in sorted(known.peers.items()):
            if self._is_available(broker):
                host, _, port = (broker.address or "").rpartition(":")
                info = answer.brokers.add(nodeId=number, host=host)
                info.port = int(port) if port.isdigit() else 0
                info.version = zeebe.GATEWAY_VERSION
                for partition in range(number, known.partitions, known.count):
                    info.partitions.add(partitionId=partition + 1)
        found: bytes = answer.SerializeToString()
        return found


@public("ztransport.edge")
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
    """Forward clients' gRPC calls to brokers while the ``async with`` block runs.

    ``brokers`` are addresses to dial; the block begins when each was tried once. ``partitions``
    must match the brokers' setting. ``access`` is an `Access`, without ``authentication`` every
    caller is anonymous, and ``audit`` is an `AuditLog`. Further ``interceptors`` run after those.
    ``tls`` and the ``settings`` of `ztransport.open_node` apply to both clients and brokers.

    Leaving the block ends polls and job streams, whose clients reconnect, and lets other calls
    finish for at most ``drain_timeout`` seconds.
    """
    settings.setdefault("protocols", ("zt/1", "grpc"))
    limits = limits or _default_limits(tls)
    open_node = partial(
        zt.open_node,
        cluster=cluster,
        node_id=node_id,
        tls=listener_tls(for_both_sides(tls), authentication, access),
        drain_timeout=drain_timeout,
        limits=limits,
        **settings,
    )
    async with AsyncExitStack() as stack:
        try:
            known = await stack.enter_async_context(open_brokers(brokers, partitions, open_node))
        except (zt.ProtocolError, zt.LimitExceeded, zt.ALPNRefused) as error:
            raise _not_a_broker(error) from None
        returns = await stack.enter_async_context(serving.tasks())
        async with serving.tasks() as listening:
            async with open_node(None) as node:
                edge = Edge(node, known, returns)
                for number in range(known.count):
                    listening.start_soon(edge._jobs.listen, number)
                async with edge.listening(address, audit, authentication, [access, *interceptors]):
                    try:
                        yield edge
                    finally:
                        edge._jobs.close()
            listening.cancel_scope.cancel()


def _not_a_broker(error: zt.Error) -> zt.Error:
    return type(error)(
        f"the broker at {error.peer} does not speak ZT/1 ({error.cause}): for a gRPC server such "
        "as Zeebe's gateway, use --upstream in place of --broker"
    )
