"""Fetches jobs from upstreams, by forwarding the worker's own call."""

from __future__ import annotations

from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from ztransport._errors import Error
from ztransport.edge import zeebe
from ztransport.edge._upstream.streams import StreamForwarder
from ztransport.edge.zeebe._delivery import Delivery
from ztransport.edge.zeebe._known_jobs import KnownJobs

if TYPE_CHECKING:
    from collections import deque

    from ztransport.edge._calls import Call


class JobRelay(Delivery):
    """Forwards ``ActivateJobs`` and ``StreamActivatedJobs``."""

    _forwarder: StreamForwarder

    @cached_property
    def known(self) -> KnownJobs:
        """One job cache for all upstreams: jobs belong to the cluster, and outlive its gateways."""
        return KnownJobs()

    def _known(self, key: int) -> KnownJobs:  # noqa: ARG002
        return self.known

    async def _fetch(self, call: Call, fetched: deque[bytes]) -> None:
        async def deliver(messages: list[bytes]) -> None:
            fetched.extend(messages)
            await self._deliver(call, fetched)

        call.is_idle = call.method == zeebe.ACTIVATE  # until a job arrives
        onward = await self._forwarder.open(call, call.payload)
        try:
            onward.finish()
            await self._forwarder.relay(call, onward, deliver)
        finally:
            with suppress(Error, StopAsyncIteration):
                fetched.extend(onward._batch() or ())  # the caller hands these back
            onward.close()
