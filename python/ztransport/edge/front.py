"""The client side of an edge: interceptors and health, whatever is behind it."""

from __future__ import annotations

from abc import ABC, abstractmethod
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

import trio

import ztransport as zt
from ztransport import serving
from ztransport.edge import zeebe
from ztransport.edge.access import Access
from ztransport.edge.calls import Call, chained

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Sequence

    from ztransport.edge.calls import Interceptor, Proceed

STREAMS_MAX: Final = 16_384
"""Streams that one client connection may have open by default."""

HEALTH_SECONDS: Final = 0.25
"""Time between two updates of the health status."""


@runtime_checkable
class _Log(Protocol):
    @property
    def is_refusing(self) -> bool: ...


class Front(ABC):
    """Accepts clients' calls and runs them through interceptors. Subclasses forward them."""

    def __init__(self, node: zt.Node) -> None:
        self.node = node
        """The node that clients call."""
        self._tables: list[Access] = []
        self._logs: list[_Log] = []

    @property
    def is_healthy(self) -> bool:
        """Whether a call can be forwarded now, and no audit log would refuse it."""
        return self._can_forward() and not any(log.is_refusing for log in self._logs)

    def serve(self, interceptors: Sequence[Interceptor]) -> None:
        """Begin to accept calls, which pass ``interceptors`` in their order."""
        self._tables = [step for step in interceptors if isinstance(step, Access)]
        self._logs = [step for step in list[object](interceptors) if isinstance(step, _Log)]
        self._proceed = chained(interceptors, self._forward)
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
        """`serve` at an address, and report health, for the time of a block."""
        if not all(map(callable, rest)):
            raise zt.ConfigurationError('access is an interceptor, such as Access("access.toml")')
        first = [step for step in (audit, authentication) if step is not None]
        self.serve([*first, self.find_resource, *rest])
        async with serving.tasks() as tasks:
            await tasks.start(self._report_health)
            await self.node.listen(address)
            yield
            tasks.cancel_scope.cancel()

    async def find_resource(self, call: Call, proceed: Proceed) -> bytes:
        """Set the resource and the tenants of a call, for the rules and the audit log."""
        subject = zeebe.subject_of(call.method, call.payload)
        if subject is None:
            return await proceed(call)
        call.resource, call.tenants = subject.resource, subject.tenants
        call.details |= subject.details
        return await self._locate(call, subject, proceed)

    def _may_try(self, call: Call) -> bool:
        return all(table.may_try(call.caller, call.method) for table in self._tables)

    async def _report_health(self, *, task_status: trio.TaskStatus[None]) -> None:
        self.node.set_health(reported := self.is_healthy)
        task_status.started()
        while True:
            await trio.sleep(HEALTH_SECONDS)
            if self.is_healthy != reported:
                self.node.set_health(reported := not reported)

    async def _unary(self, message: zt.Message) -> bytes:
        return await self._run(_call(message, message.payload, None))

    async def _job_stream(self, stream: zt.Stream) -> None:
        await self._run(_call(stream, await anext(stream, b""), stream))

    async def _any_stream(self, stream: zt.Stream) -> None:
        await self._run(_call(stream, b"", stream))

    async def _run(self, call: Call) -> bytes:
        try:
            return await self._proceed(call)
        except zt.Error as error:
            error.passed_on()
            raise

    @abstractmethod
    def _add_handlers(self) -> None: ...

    @abstractmethod
    def _can_forward(self) -> bool: ...

    @abstractmethod
    async def _locate(self, call: Call, subject: zeebe.Subject, proceed: Proceed) -> bytes:
        """Add what the message of one of Zeebe's calls does not say, and continue the call."""

    @abstractmethod
    async def _forward(self, call: Call) -> bytes: ...


def _call(request: zt.Message | zt.Stream, payload: bytes, stream: zt.Stream | None) -> Call:
    method, peer, deadline = request.subject, request.peer, request.deadline
    return Call(method, payload, request.metadata, peer, deadline, stream, request=request)
