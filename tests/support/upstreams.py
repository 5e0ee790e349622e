"""A grpcio server as an upstream, and an edge in front of it."""

from __future__ import annotations

import queue
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent import futures
from contextlib import asynccontextmanager, suppress
from typing import Any, Self

import grpc
import pytest

from tests.support.edges import EVERYTHING, ZeebeClient
from tests.support.threads import IS_FREE_THREADED
from ztransport.certs import Leaf
from ztransport.edge import UpstreamEdge, open_upstream_edge, zeebe

Method = Callable[[Iterator[bytes], Any], Iterator[bytes]]


def echo(requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
    yield from requests


class Upstream(grpc.GenericRpcHandler):
    """A grpcio server that treats every method as a bidirectional stream, which covers all kinds.

    A method echoes its requests unless `methods` has an entry for it. Zeebe's `ActivateJobs` and
    `StreamActivatedJobs` return the jobs that a test puts into `jobs`.
    """

    def __init__(
        self,
        leaf: Leaf | None = None,
        client_ca: bytes | None = None,
        address: str = "127.0.0.1:0",
        **options: int,
    ) -> None:
        self.methods: dict[str, Method] = {
            "ActivateJobs": self._poll,
            "StreamActivatedJobs": self._push,
        }
        self.calls: list[tuple[str, list[tuple[str, Any]]]] = []
        self.health: bytes | str | None = None
        """The reply to health checks. "refuse" rejects them; `None` means no health service."""
        self.jobs: queue.Queue[bytes | None] = queue.Queue()
        self.hanging, self.cancelled = threading.Event(), threading.Event()
        self.address = address
        self._options = [(f"grpc.{name}", value) for name, value in options.items()]
        if IS_FREE_THREADED:
            # grpcio's overload protection counts a finished call against `max_concurrent_streams`
            # until the call is freed. Without the GIL that can take seconds, in which the idle
            # server refuses every stream. The limit on open streams is still enforced.
            self._options.append(("grpc.http.overload_protection", 0))
        self._credentials = leaf and grpc.ssl_server_credentials(
            [(leaf.key_pem, leaf.chain_pem)], client_ca, client_ca is not None
        )
        self.start()

    def start(self) -> None:
        """Start the server; after a stop, on the same port as before."""
        self._threads = futures.ThreadPoolExecutor(32)
        self.server = grpc.server(self._threads, [self], options=self._options)
        if self._credentials:
            port = self.server.add_secure_port(self.address, self._credentials)
        else:
            port = self.server.add_insecure_port(self.address)
        self.address = f"{self.address.rpartition(':')[0]}:{port}"
        self.server.start()

    def stop(self, grace: float = 0) -> None:
        self.server.stop(grace).wait()
        self._threads.shutdown()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def service(self, details: Any) -> Any:
        if details.method == "/grpc.health.v1.Health/Check":
            return self.health and grpc.unary_unary_rpc_method_handler(self._check)
        name = details.method.rpartition("/")[2]
        self.calls.append((name, [tuple(pair) for pair in details.invocation_metadata]))
        return grpc.stream_stream_rpc_method_handler(self.methods.get(name, echo))

    def _check(self, _: bytes, context: Any) -> bytes | str | None:
        if self.health == "refuse":
            context.abort(grpc.StatusCode.UNAUTHENTICATED, "give a token")
        return self.health

    @property
    def names(self) -> list[str]:
        return [name for name, _ in self.calls]

    def offer(self, key: int, job_type: str = "pay", tenant: str = "<default>") -> None:
        job = zeebe.ActivatedJob(key=key, type=job_type, tenantId=tenant, retries=3)
        self.jobs.put(job.SerializeToString())

    def hang(self, _: Iterator[bytes], context: Any) -> Iterator[bytes]:
        """Serve a call by sending the response headers, and then waiting to be cancelled."""
        ended = threading.Event()
        self.hanging.set()
        if context.add_callback(ended.set):
            with suppress(grpc.RpcError):  # The cancellation may precede the headers.
                context.send_initial_metadata(())
            ended.wait()
        self.cancelled.set()
        yield from ()

    def _push(self, _: Iterator[bytes], context: Any) -> Iterator[bytes]:
        context.send_initial_metadata(())
        while context.is_active():
            try:
                yield self.jobs.get(timeout=0.02) or b""
            except queue.Empty:
                continue

    def _poll(self, requests: Iterator[bytes], context: Any) -> Iterator[bytes]:
        for job in self._push(requests, context):
            yield zeebe.ActivateJobsResponse(jobs=[job]).SerializeToString()
            return


@pytest.fixture
def upstream() -> Iterator[Upstream]:
    with Upstream() as server:
        yield server


@asynccontextmanager
async def edge(*upstreams: str, **settings: Any) -> AsyncIterator[tuple[UpstreamEdge, ZeebeClient]]:
    """Yield a plaintext edge in front of these upstreams, and a client of it."""
    chosen = {
        "tls": None,
        "upstream_tls": None,
        "access": EVERYTHING,
        "drain_timeout": 1,
    } | settings
    async with open_upstream_edge("127.0.0.1:0", upstreams=upstreams, **chosen) as opened:
        client = ZeebeClient(opened.node.address)
        with client.channel:
            yield opened, client
