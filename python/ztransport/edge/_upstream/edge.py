"""The edge in front of gRPC servers (upstreams), such as Zeebe's gateways."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Iterable, Sequence
from contextlib import asynccontextmanager
from typing import Final, Unpack

import trio

import ztransport as zt
from ztransport import serving
from ztransport._base.checks import as_names, check_flag
from ztransport._base.public import public
from ztransport._core.health import HEALTH
from ztransport._errors import error_reply
from ztransport._tls.settings import TLSConfig, for_both_sides
from ztransport.config import DRAIN_TIMEOUT_SECONDS, NodeSettings, check_type
from ztransport.edge import zeebe
from ztransport.edge._access.rules import SEPARATE_TENANTS
from ztransport.edge._calls import Call, Interceptor, Proceed
from ztransport.edge._front import Front, _default_limits, listener_tls
from ztransport.edge._own_token import OwnToken
from ztransport.edge._upstream.jobs import JobRelay
from ztransport.edge._upstream.route import ZEEBE_METHODS, UpstreamRoute, is_method
from ztransport.edge._upstream.servers import Upstreams, open_upstreams
from ztransport.edge._upstream.streams import StreamForwarder
from ztransport.grpc import Status

_JOB_METHODS: Final = frozenset(f"{zeebe.SERVICE}/{name}" for name in zeebe.JOB_CALLS)


@public("ztransport.edge")
class UpstreamEdge(Front):
    """Forwards clients' calls to gRPC servers; `open_upstream_edge` makes one."""

    def __init__(
        self, node: zt.Node, upstreams: Upstreams, route: UpstreamRoute, tasks: trio.Nursery
    ) -> None:
        super().__init__(node)
        node._set_edge_policy()
        self._upstreams, self._forwarder = upstreams, StreamForwarder(route, upstreams)
        self._jobs = JobRelay(self._forwarder, tasks, self._admit_tenant)

    def upstreams(self) -> list[dict[str, str]]:
        """Return each upstream's ``address``, with a reason as ``down`` if it is unavailable."""
        return self._upstreams.described()

    def release_workers(self) -> None:
        """End current and future polls and job streams, so that workers move to another edge."""
        self._jobs.close()

    def _add_handlers(self) -> None:
        for table in self._tables:
            table.expect_unknown_jobs()
        self._declare_unary(ZEEBE_METHODS - zeebe.WORKER_CALLS)
        self.node.handle_stream_prefix("", self._any_stream)

    def _declare_unary(self, methods: Iterable[str]) -> None:
        for method in methods:
            register = self.node.handle_prefix if method.endswith("*") else self.node.handle
            register(method.removesuffix("*"), self._unary)

    def _can_forward(self) -> bool:
        return self._upstreams.can_forward()

    def _nodes(self) -> tuple[zt.Node, ...]:
        return self.node, self._upstreams.pool.node

    def _locate(self, call: Call, subject: zeebe.Subject, proceed: Proceed) -> Awaitable[bytes]:
        if call.method in _JOB_METHODS:
            return self._locate_job(call, subject, proceed)
        return proceed(call)

    async def _locate_job(self, call: Call, subject: zeebe.Subject, proceed: Proceed) -> bytes:
        known = self._jobs.known
        if (job := known.get(subject.job, call.physical_tenant)) is None:
            has_tenants = any(table._current().has_tenants for table in self._tables)
            call.denial = _unknown_job(call, subject.job, has_tenants=has_tenants)
        else:
            call.resource, call.tenants = job.type, job.tenants
        reply = await proceed(call)
        # A failed job may be activated again before the reply arrives. It then stays active.
        if call.name in zeebe.JOB_ENDS and known.get(subject.job, call.physical_tenant) is job:
            known.end(subject.job)
        return reply

    def _forward(self, call: Call) -> Awaitable[bytes]:
        if call.peer.protocol != "grpc":  # a node always accepts ZT/1 too, so refuse it here
            return _refuse_other_protocol()
        if call.stream is None:
            return self._forwarder.unary(call)
        if call.method in zeebe.WORKER_CALLS:
            return self._serve_worker(call)
        return self._forwarder.stream(call, call.stream)

    async def _serve_worker(self, call: Call) -> bytes:
        try:
            await self._jobs.answer(call)
        except zt.Error as error:
            error.passed_on()
            raise
        return b""


def _checked_unary(method: str) -> str:
    service, _, name = method.partition("/")
    if not is_method(f"{service}/Any" if name == "*" else method):
        problem = "is not a method: write, for example, shop.Orders/Place or shop.Orders/*"
    elif service == HEALTH:
        problem = "is answered by the edge itself: leave it out"
    elif method in (*zeebe.WORKER_CALLS, f"{zeebe.SERVICE}/*"):
        problem = "covers a stream of jobs: leave it out, as the edge knows Zeebe's unary methods"
    else:
        return method
    raise zt.ConfigurationError(f"unary: {method!r} {problem}")


async def _refuse_other_protocol() -> bytes:
    raise error_reply(Status.UNIMPLEMENTED, "this edge forwards only gRPC calls")


def _unknown_job(call: Call, key: int, *, has_tenants: bool) -> zt.Rejected:
    remedy = f"Allow {call.name} with unknown_jobs = true, or in a rule without resources"
    if has_tenants:  # allowing unknown jobs would also allow those of other tenants
        remedy = f"To keep tenants apart, {SEPARATE_TENANTS}"
    return error_reply(
        Status.PERMISSION_DENIED,
        f"{call.caller.name or 'anonymous'} may not call {call.name} for the job {key}: its type "
        "is unknown, as it was activated before the edge restarted or through another edge "
        f"process. {remedy}",
    )


@public("ztransport.edge")
@asynccontextmanager
async def open_upstream_edge(
    address: str,
    *,
    upstreams: Sequence[str],
    tls: TLSConfig | None,
    upstream_tls: TLSConfig | None,
    access: Interceptor,
    authentication: Interceptor | None = None,
    audit: Interceptor | None = None,
    interceptors: Sequence[Interceptor] = (),
    server_name: str | None = None,
    upstream_authorization: str | None = None,
    forward_credentials: bool = False,
    unary: Sequence[str] = (),
    cluster: str = "edge",
    node_id: str = "edge",
    limits: zt.Limits | None = None,
    drain_timeout: float = DRAIN_TIMEOUT_SECONDS,
    **settings: Unpack[NodeSettings],
) -> AsyncIterator[UpstreamEdge]:
    """Forward gRPC calls to ``upstreams`` (``HOST:PORT``) while the ``async with`` block runs.

    - The block begins when each upstream was tried once. One that is down is logged and skipped.
      Each address of a name gets calls, and is health-checked.
    - ``tls`` is for clients and ``upstream_tls`` for upstreams; `None` is plaintext.
      ``server_name`` replaces the host in the check of an upstream's certificate.
    - A call passes ``audit``, ``authentication``, ``access`` and then ``interceptors``.
    - ``upstream_authorization`` is the edge's own header ``authorization``, or ``env:NAME`` or
      ``file:PATH``. With ``forward_credentials``, the client's header is sent if it has one.
    - ``unary`` names methods that never stream, as ``shop.Orders/Place`` or ``shop.Orders/*``.
      They are cheaper to forward, and a streaming call of one fails.
    - ``settings`` are those of `ztransport.open_node`.

    Leaving the block ends polls and job streams, whose clients reconnect, and lets other calls
    finish for at most ``drain_timeout`` seconds.
    """
    check_type("tls", tls, TLSConfig)
    check_flag("forward_credentials", forward_credentials)
    unary = [_checked_unary(method) for method in as_names("unary", unary)]
    authorization = None
    if upstream_authorization is not None:
        authorization = OwnToken(upstream_authorization, is_fallback=forward_credentials)
        interceptors = [*interceptors, authorization]
    limits = limits or _default_limits(tls)
    settings["protocols"] = ("zt/1", "grpc")
    if tls is upstream_tls:
        tls = for_both_sides(tls)
    async with (
        open_upstreams(
            upstreams,
            tls=upstream_tls,
            server_name=server_name,
            token=authorization,
            node_id=f"{node_id}-upstreams",
            limits=limits,
            idle=settings.get("idle"),
        ) as servers,
        serving.tasks() as tasks,
        zt.open_node(
            None,
            cluster=cluster,
            node_id=node_id,
            tls=listener_tls(tls and tls._used(to_dial=False), authentication, access),
            limits=limits,
            drain_timeout=drain_timeout,
            **settings,
        ) as node,
    ):
        route = UpstreamRoute(servers, authorization, forward_credentials=forward_credentials)
        edge = UpstreamEdge(node, servers, route, tasks)
        edge._declare_unary(unary)
        async with edge.listening(address, audit, authentication, [access, *interceptors]):
            try:
                yield edge
            finally:
                edge.release_workers()
