"""The client-facing half of `Edge` and `UpstreamEdge`: interceptors and health reporting."""

from __future__ import annotations

import itertools
import time
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Awaitable, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

import trio

import ztransport as zt
from ztransport import serving
from ztransport._errors import error_reply
from ztransport._tls.settings import for_checked_names
from ztransport.edge import _watched, zeebe
from ztransport.edge._access.interceptor import Access
from ztransport.edge._calls import Call, Interceptor, Proceed, PublicCaller, chained
from ztransport.edge._misconfiguration import MisconfigurationLog
from ztransport.edge.authentication import Authentication
from ztransport.edge.authentication._client_headers import drop_claims, mark_claims
from ztransport.edge.authentication._outages import Monitored
from ztransport.edge.zeebe import _replies
from ztransport.grpc import Status

if TYPE_CHECKING:
    from ztransport.edge.authentication._provider import Provider

STREAMS_MAX: Final = 16_384
"""Streams that one client connection may have open by default."""

_PLAINTEXT_LIMITS: Final = {"handshakes_max": 8_192, "handshakes_per_source_max": 8_192}
"""The defaults of an edge without TLS, which is behind a proxy. nginx opens a connection for each
call of a burst before it writes to any, and a node's defaults would evict those as stalled.
"""

HEALTH_SECONDS: Final = 0.25
"""Time between two updates of the health status."""


@runtime_checkable
class _HasHealth(Protocol):
    @property
    def problem(self) -> str:
        """The reason why this interceptor currently fails calls; empty if it is healthy."""


class Front(ABC):
    """Accepts clients' calls and runs them through interceptors. Subclasses forward them."""

    def __init__(self, node: zt.Node) -> None:
        self.node = node
        """The node that clients call."""
        # Anybody can connect and call, and must not add time series that way.
        node._has_peer_metrics = False
        node._allow_grpc_label("")  # no method so far
        self._misconfigurations = MisconfigurationLog()
        self._tables: list[Access] = []
        self._steps: list[object] = []
        self._with_health: list[_HasHealth] = []
        self._providers: list[Provider] = []
        self._directories: list[Monitored] = []

    @property
    def is_healthy(self) -> bool:
        """Whether calls can succeed now: a server is up, and logins, audit log and TLS work."""
        return not self._problems()

    def _problems(self) -> list[str]:
        """Return the reasons why the edge is unhealthy, for the readiness probe."""
        found = [problem for step in self._with_health if (problem := step.problem)]
        if self._has_expired_certificate():
            found.append("the server certificate has expired")
        return found if self._can_forward() else ["no upstream or broker is available", *found]

    def _has_expired_certificate(self) -> bool:
        rotation = self.node._rotation
        if rotation is None or self.node._accept != "tls":
            return False
        return (end := rotation.material.expiries[0]) is not None and end < time.time()

    def _nodes(self) -> tuple[zt.Node, ...]:
        """Return the nodes whose metrics are served, and whose certificates SIGHUP reloads."""
        return (self.node,)

    def serve(self, interceptors: Sequence[Interceptor]) -> None:
        """Register the call handlers. Every call passes through ``interceptors`` in order."""
        self._tables = [step for step in interceptors if isinstance(step, Access)]
        self._steps = list(interceptors)
        self._with_health = [step for step in self._steps if isinstance(step, _HasHealth)]
        found = [step for step in interceptors if isinstance(step, Authentication)]
        self._providers = [provider for step in found for provider in step._providers]
        self._directories = [directory for step in found for directory in step._directories]
        for step, table in itertools.product(found, self._tables):
            is_complete = len(found) == 1 and type(step) is Authentication and step._may_reuse
            table._expect_logins(step._logins, is_complete=is_complete)
        self._proceed = chained(interceptors, self._forward_allowed)
        self._add_handlers()
        for method in (zeebe.ACTIVATE, zeebe.STREAM):
            self.node.handle_stream(method, self._job_stream)

    @asynccontextmanager
    async def listening(
        self,
        address: str,
        audit: Interceptor | None,
        authentication: Interceptor | None,
        rest: Sequence[Interceptor],
    ) -> AsyncIterator[None]:
        """Listen on ``address`` and report gRPC health while the ``async with`` block runs."""
        if not all(map(callable, rest)):
            raise zt.ConfigurationError(
                'access must be an interceptor, such as Access("access.toml")'
            )
        first = [step for step in (audit, authentication) if step is not None]
        self.serve([*first, self.find_resource, *rest])
        async with serving.tasks() as tasks:
            tasks.start_soon(_watched.keep_current, _watched.files_of(self._steps))
            for provider in self._providers:
                tasks.start_soon(provider.keep_current)
            for directory in self._directories:
                tasks.start_soon(directory._reach)
            await tasks.start(self._report_health)
            await self.node.listen(address)
            yield
            tasks.cancel_scope.cancel()

    async def find_resource(self, call: Call, proceed: Proceed) -> bytes:
        """Set the resource and the tenants of a call, for the rules and the audit log.

        It also removes the headers in which the client describes itself.
        """
        drop_claims(call)
        if zeebe.PHYSICAL_TENANT in call.metadata:
            _read_physical_tenant(call)
        if type(call.caller) is PublicCaller:
            self._tables[0]._anonymise_unless_named(call)
        subject = zeebe.subject_of(call.method, call.payload)
        if subject is None:
            return await proceed(call)
        if subject.leaves_tenants_open:
            subject = self._fix_tenants(call, subject)
        call.resource, call.tenants = subject.resource, subject.tenants
        call.details |= subject.details
        reply = await self._locate(call, subject, proceed)
        if call.recorder is not None:
            _replies.add_details(call, reply)
        return reply

    def _fix_tenants(self, call: Call, subject: zeebe.Subject) -> zeebe.Subject:
        """If a job worker may use only some tenants, write those into its request for jobs.

        Otherwise Zeebe's gateway would use the tenants of the edge's own token, and activate jobs
        that this worker may not see.
        """
        for table in self._tables:
            if (granted := table._tenants_of(call, subject.resource)) is not None:
                call.payload = zeebe.with_tenants(call.method, call.payload, granted)
                return zeebe.subject_of(call.method, call.payload) or subject
        return subject

    def _admit_tenant(self, call: Call, tenant: str) -> None:
        """Raise `Rejected` unless the worker may get jobs of a tenant that its request omitted."""
        arguments = call.caller, call.method, call.resource, (tenant,), None, call.physical_tenant
        call.check(*(partial(table.require, *arguments) for table in self._tables))

    def _may_try(self, call: Call) -> bool:
        arguments = call.caller, call.method, call.physical_tenant
        return all(table.may_try(*arguments) for table in self._tables)

    def _forward_allowed(self, call: Call) -> Awaitable[bytes]:
        self.node._allow_grpc_label(call.method)
        return self._forward(call)

    async def _report_health(self, *, task_status: trio.TaskStatus[None]) -> None:
        self.node.set_health(reported := self.is_healthy)
        task_status.started()
        while True:
            await trio.sleep(HEALTH_SECONDS)
            if self.is_healthy != reported:
                self.node.set_health(reported := not reported)

    async def _unary(self, message: zt.Message) -> bytes:
        try:  # `_run` is inlined here, to save a coroutine per call
            return await self._proceed(_call(message, message.payload, None))
        except zt.Error as error:
            self._misconfigurations.note(message.subject, error)
            raise

    async def _job_stream(self, stream: zt.Stream) -> None:
        await self._run(_call(stream, await anext(stream, b""), stream))

    async def _any_stream(self, stream: zt.Stream) -> None:
        await self._run(_call(stream, b"", stream))

    async def _run(self, call: Call) -> bytes:
        try:
            return await self._proceed(call)
        except zt.Error as error:
            self._misconfigurations.note(call.method, error)
            raise

    @abstractmethod
    def _add_handlers(self) -> None: ...

    @abstractmethod
    def _can_forward(self) -> bool: ...

    @abstractmethod
    def _locate(self, call: Call, subject: zeebe.Subject, proceed: Proceed) -> Awaitable[bytes]:
        """Set a Zeebe call's partition or job type, which its request may lack, and continue it."""

    @abstractmethod
    def _forward(self, call: Call) -> Awaitable[bytes]:
        """Forward a call. Its client sees an error only if that is marked by `Error.passed_on`."""


def listener_tls(
    tls: zt.TLSConfig | None, authentication: Interceptor | None, access: Interceptor
) -> zt.TLSConfig | None:
    """Return the listener's TLS settings, admitting public CAs if access rules check the names.

    They are not admitted with a program's own interceptors, subclasses included, because those
    might treat any name as authenticated.
    """
    if type(authentication) is not Authentication or type(access) is not Access:
        return tls
    if isinstance(tls, zt.TLSConfig) and authentication._reads_certificates:
        return for_checked_names(tls)
    return tls


def _default_limits(tls: zt.TLSConfig | None, **given: int) -> zt.Limits:
    """Return an edge's default limits, except for those that are given."""
    defaults = {"streams_max": STREAMS_MAX} | (_PLAINTEXT_LIMITS if tls is None else {})
    return zt.Limits(**defaults | given)


def _read_physical_tenant(call: Call) -> None:
    name = call.metadata[zeebe.PHYSICAL_TENANT].decode(errors="replace")
    call.details["physical_tenant"] = name
    # Repeated headers are joined by commas. A rule could match the joined text, while the gateway
    # uses only one of the values.
    if "," in name:
        raise error_reply(Status.INVALID_ARGUMENT, f"send one value in {zeebe.PHYSICAL_TENANT}")
    call.physical_tenant = "" if name == zeebe.DEFAULT_PHYSICAL_TENANT else name


def _call(request: zt.Message | zt.Stream, payload: bytes, stream: zt.Stream | None) -> Call:
    method, peer, deadline = request.subject, request.peer, request.deadline
    metadata = mark_claims(request.metadata)
    return Call(method, payload, metadata, peer, deadline, stream, request=request)
