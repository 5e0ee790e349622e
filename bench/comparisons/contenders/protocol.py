"""The interface of a contender (a transport under test), the workloads, and the measuring loops.

A contender has a server process and a driver (client) process. The server echoes calls and counts
one-way messages. It reports that count on request, so one-way throughput is counted at the
receiver.
"""

from __future__ import annotations

import json
import socket
import ssl
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Protocol

from comparisons import windows
from comparisons.windows import WARM_UP_S, WARM_UP_SHARE, WINDOW_S, Phase

PING = "ping"
CALLS = "calls64"
ONEWAY = "oneway128"
BULK_64K = "bulk64k"
BULK_1M = "bulk1m"


MANY = "many64"
ASYNC = "async64"
EACH = "each128"
ITERATED = "each128-async-for"
CALLS_4K = "calls64x4k"
ONEWAY_4K = "oneway4k"
CONNECT = "connect1"
CONNECT_8 = "connect8"
IDLE = "idle1000"
MANY_ASYNC = "many64-async"
MANY_CONTEXT = "many64-context"
MANY_WAITS = "many64-waits"
QUERY = "query64"
QUERY_CONTEXT = "query64-context"
TIMER = "timer512"
WAITING = (QUERY, QUERY_CONTEXT, TIMER)
WAKE = "wake"
WAKE_ASYNC = "wake-async"
WAKE_TIMER = "wake-timer"
WAKING = (WAKE, WAKE_ASYNC, WAKE_TIMER)
ECHO = "echo128"
ECHO_64K = "echo64k"
ECHOES = (ECHO, ECHO_64K)
"""The workloads that compare a server with itself: in plaintext, and with TLS."""
WITH_WAKEUPS = (*WAKING, *ECHOES)
WITH_TASKS = (*WAITING, WAKE_ASYNC, WAKE_TIMER)
"""The workloads whose rivals start a task for each request."""
QUERY_LONE = "query1"
QUERY_CALLERS = "query64-callers"
WITH_DATABASE = (*WAITING, QUERY_LONE, QUERY_CALLERS)
AGAINST_HTTP = (ASYNC, QUERY_CALLERS, QUERY_LONE)
"""The workloads with a task for each caller, because an HTTP client has no call for a batch."""
IN_BATCHES = (MANY, MANY_ASYNC, MANY_CONTEXT, MANY_WAITS)
FANOUT = "fanout500"
SPREAD = "connections256"
PARTS = "parts100m"
KEEPALIVE = "keepalive10000"
STREAMED = "publish-streamed"
CONFIRMED = "publish-confirmed"
LONE = "publish-lone"
SPACED = "publish-spaced"
CONFIRMED_SPACED = "pubsub-spaced"
GATEWAY = "pubsub-gateway"
GATEWAY_SPACED = "pubsub-gateway-spaced"
THROUGH_GATEWAY = (GATEWAY, GATEWAY_SPACED)
PARTITIONED = "pubsub-partitions16"
DISK = "pubsub-disk"
DISK_LONE = "pubsub-disk-lone"
WITH_PUBSUB = (CONFIRMED_SPACED, *THROUGH_GATEWAY, PARTITIONED, DISK, DISK_LONE)
SYNCED = "pubsub-synced"
SYNCED_LONE = "pubsub-synced-lone"
ALWAYS_SYNCED = (SYNCED, SYNCED_LONE)
"""The workloads of NATS alone, in which JetStream syncs before it confirms, as the broker does."""
ON_DISK = (DISK, DISK_LONE, *ALWAYS_SYNCED)
LEAF = "pubsub-leaf"
LEAF_SPACED = "pubsub-leaf-spaced"
BEHIND_LEAF = (LEAF, LEAF_SPACED)
"""The workloads of NATS alone, in which a leaf node has the place of ztransport's gateway."""
NATS_ONLY = (*BEHIND_LEAF, *ALWAYS_SYNCED)
ONE_AT_A_TIME = (LONE, DISK_LONE, SYNCED_LONE)
WITH_PAUSES = (SPACED, CONFIRMED_SPACED, GATEWAY_SPACED, LEAF_SPACED)
PUBLISHING = (STREAMED, CONFIRMED, LONE, SPACED, *WITH_PUBSUB, *NATS_ONLY)
GROUP_SEND = "sync-group-send"
SEND_MANY = "sync-send-many"
REQUEST_ALL = "sync-request-all"
REQUEST_MANY = "sync-request-many"
VIEW = "sync-view"
GROUP_REQUEST = "sync-group-request"
WITH_REPLICAS = (GROUP_SEND, SEND_MANY, REQUEST_ALL, REQUEST_MANY, VIEW, GROUP_REQUEST)
DOWNLOAD = "sync-stream-download"
UPLOAD = "sync-stream-upload"
EXCHANGE = "sync-stream-exchange"
BLOCKING_STREAMS = (DOWNLOAD, UPLOAD, EXCHANGE)
BLOCKING_PUBLISH = "sync-publish"
BLOCKING_SUBSCRIBE = "sync-subscribe"
BLOCKING_PUBSUB = (BLOCKING_PUBLISH, BLOCKING_SUBSCRIBE)
WITH_BROKER = (*PUBLISHING, *BLOCKING_PUBSUB)
PING_OUT = "codec-ping-out"
PING_IN = "codec-ping-in"
FULL_OUT = "codec-full-out"
FULL_IN = "codec-full-in"
FULL_READ = "codec-full-read"
DATAGRAMS = (PING_OUT, PING_IN, FULL_OUT, FULL_IN, FULL_READ)

SUBSCRIBERS = 500
PARTITIONS = 16
REPLICAS = 3
SMALL_BATCH = 8
SETTLE_S_MAX = 5.0
LONG_WINDOW_S = 0.1
"""The length of one measurement for workloads whose queues take milliseconds to fill and to drain.
"""


@dataclass(frozen=True, slots=True)
class Work:
    """A workload: `callers` concurrent request/reply callers, or a one-way sender if that is 0."""

    payload_bytes: int
    callers: int = 0
    subject: str = "echo"
    window_s: float | None = WINDOW_S
    """The length of one measurement. With `None`, the workload is not interleaved with others, but
    measured once per repetition against a new server.
    """
    batch: int = 0
    """If not 0, the one caller sends this many requests at once, and waits for all replies."""

    @property
    def is_bulk(self) -> bool:
        """Whether the workload is reported in bytes per second rather than messages."""
        return (self.callers == 0 or self.subject == "parts") and self.payload_bytes >= 65_536

    @property
    def sends_per_look(self) -> int:
        """The number of messages to send between two reads of the clock."""
        return 1 if self.is_bulk else 64


WORKS = {
    PING: Work(128, callers=1),
    CALLS: Work(128, callers=64),
    ONEWAY: Work(128, subject="sink", window_s=LONG_WINDOW_S),
    BULK_64K: Work(65_536, subject="each", window_s=LONG_WINDOW_S),
    BULK_1M: Work(1_048_576, subject="each", window_s=LONG_WINDOW_S),
}
ALL_WORKS = WORKS | {
    MANY_ASYNC: Work(128, callers=1, subject="async", batch=64),
    MANY_CONTEXT: Work(128, callers=1, subject="context", batch=64),
    MANY_WAITS: Work(128, callers=1, subject="waits", batch=64),
    QUERY: Work(128, callers=1, subject=QUERY, batch=64),
    QUERY_CONTEXT: Work(128, callers=1, subject=QUERY_CONTEXT, batch=64),
    TIMER: Work(128, callers=1, subject=TIMER, window_s=LONG_WINDOW_S, batch=512),
    QUERY_LONE: Work(128, callers=1, subject=QUERY),
    QUERY_CALLERS: Work(128, callers=64, subject=QUERY, window_s=LONG_WINDOW_S),
    WAKE: Work(128, callers=1),
    WAKE_ASYNC: Work(128, callers=1, subject="async"),
    WAKE_TIMER: Work(128, callers=1, subject="sleeps"),
    ECHO: Work(128, callers=1),
    ECHO_64K: Work(65_536, callers=1),
    FANOUT: Work(128, callers=1, window_s=LONG_WINDOW_S),
    STREAMED: Work(128, callers=1, window_s=LONG_WINDOW_S),
    CONFIRMED: Work(128, callers=64, window_s=LONG_WINDOW_S),
    LONE: Work(128, callers=1),
    SPACED: Work(128, callers=1),
    CONFIRMED_SPACED: Work(128, callers=1),
    GATEWAY: Work(128, callers=64, window_s=LONG_WINDOW_S),
    GATEWAY_SPACED: Work(128, callers=1),
    PARTITIONED: Work(128, callers=64, window_s=LONG_WINDOW_S),
    BLOCKING_PUBLISH: Work(128, callers=1),
    BLOCKING_SUBSCRIBE: Work(128, callers=1, window_s=LONG_WINDOW_S),
    LEAF: Work(128, callers=64, window_s=LONG_WINDOW_S),
    LEAF_SPACED: Work(128, callers=1),
    **dict.fromkeys((DISK, SYNCED), Work(128, callers=64, window_s=LONG_WINDOW_S)),
    **dict.fromkeys((DISK_LONE, SYNCED_LONE), Work(128, callers=1, window_s=LONG_WINDOW_S)),
    **dict.fromkeys(WITH_REPLICAS, Work(128, callers=1)),
    **dict.fromkeys(BLOCKING_STREAMS, Work(128, callers=1)),
    **dict.fromkeys(DATAGRAMS, Work(0, callers=1)),
    SPREAD: Work(128, callers=256, window_s=LONG_WINDOW_S),
    PARTS: Work(100_000_000, callers=1, subject="parts", window_s=LONG_WINDOW_S),
    KEEPALIVE: Work(0, window_s=None),
    MANY: Work(128, callers=1, batch=64),
    ASYNC: Work(128, callers=64, subject="async"),
    EACH: Work(128, subject="each", window_s=LONG_WINDOW_S),
    ITERATED: Work(128, subject="iterated", window_s=LONG_WINDOW_S),
    CALLS_4K: Work(4096, callers=64),
    ONEWAY_4K: Work(4096, subject="sink", window_s=LONG_WINDOW_S),
    CONNECT: Work(128, callers=1, window_s=2 * LONG_WINDOW_S),
    CONNECT_8: Work(128, callers=8, window_s=LONG_WINDOW_S),
    IDLE: Work(128, callers=64, window_s=None),
}
# Further workloads, used only by the comparison with a real Zeebe.
CALLS_64K = "calls16x64k"
CALLS_1M = "calls4x1m"
PING_SLEEP = "ping-sleep"
PING_SPIN = "ping-spin"
EVERY_WORK = ALL_WORKS | {
    PING_SLEEP: Work(128, callers=1),
    PING_SPIN: Work(128, callers=1),
    CALLS_64K: Work(65_536, callers=16),
    CALLS_1M: Work(1_048_576, callers=4, window_s=2 * LONG_WINDOW_S),
}


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of a server or client process. `trust_path` None means plaintext."""

    host: str = "127.0.0.1"
    port: int = 0
    chain_path: str | None = None
    key_path: str | None = None
    trust_path: str | None = None
    idle: str | None = None
    """ztransport's idle strategy. The other transports always sleep when idle."""
    work: str = PING
    seconds: float = 1.0
    server_pids: list[int] = field(default_factory=list)
    cores: list[int] = field(default_factory=list)
    """The cores for a program between client and server, such as nats-server."""
    protocol: str = "zt/1"
    """The wire protocol of ztransport's nodes. The other transports ignore it."""
    is_paced: bool = False
    """Whether the parent process requests each measurement on standard input. If not, the client
    takes a single measurement of `seconds`.
    """
    folder: str = "."
    """A folder for a server's files, which is removed after the comparison."""

    def server_context(self) -> ssl.SSLContext | None:
        """TLS 1.3 for a server on Python's ssl; None for plaintext."""
        if self.chain_path is None:
            return None
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(self.chain_path, self.key_path)
        return _tls13(context)

    def client_context(self) -> ssl.SSLContext | None:
        """TLS 1.3 for a client on Python's ssl; None for plaintext."""
        if self.trust_path is None:
            return None
        return _tls13(ssl.create_default_context(cafile=self.trust_path))


def _tls13(context: ssl.SSLContext) -> ssl.SSLContext:
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context


@dataclass(slots=True)
class Sample:
    """One measurement's result: messages, bytes, duration, CPU seconds and latencies in µs."""

    count: int
    payload_bytes: int
    seconds: float
    client_cpu_s: float | None = None
    server_cpu_s: float | None = None
    p50_us: float | None = None
    p99_us: float | None = None
    negotiated: str | None = None
    extra: dict[str, float] = field(default_factory=dict)


class Contender(Protocol):
    """A transport under test: a module with these functions, or its `CONTENDER` object."""

    def serve(self, config: Config, ready: Callable[[int], None]) -> None:
        """Serve until the process is ended; call `ready` with the port once it listens."""

    def drive(self, config: Config) -> Sample:
        """Run the client for the workload in `config`, and return its last measurement."""


def sample_of(config: Config, measured: windows.Window, calls_each: int = 1) -> Sample:
    """Convert a timed measurement to a `Sample`, counting each call as `calls_each` messages."""
    count = measured.count * calls_each
    return Sample(
        count=count,
        payload_bytes=count * EVERY_WORK[config.work].payload_bytes,
        seconds=measured.seconds,
        client_cpu_s=measured.own_cpu_s,
        server_cpu_s=sum(measured.cpu_s),
        p50_us=measured.p50_us,
        p99_us=measured.p99_us,
    )


def tell(message: object) -> None:
    """Send one line of JSON to the parent process."""
    print(json.dumps(message), flush=True)


def _requested_windows() -> Iterator[float]:
    """Yield the length in seconds of each measurement that the parent process requests.

    Waiting for the next request blocks the event loop.
    """
    tell("connected")
    while line := sys.stdin.readline():
        if (seconds := json.loads(line)) is None:
            return
        yield seconds


async def in_windows(
    config: Config, measure: Callable[[float, float], Awaitable[Sample]]
) -> Sample:
    """Call ``measure(seconds, warm_up_s)`` for each requested measurement; return the last one."""
    if not config.is_paced:
        return await measure(config.seconds, WARM_UP_S)
    sample = Sample(0, 0, 0.0)
    for seconds in _requested_windows():
        sample = await measure(seconds, seconds * WARM_UP_SHARE)
        tell(asdict(sample))
    return sample


async def measure_calls(
    config: Config, run: Callable[[Phase], Awaitable[None]], calls_each: int = 1
) -> Sample:
    """Warm up and measure a closed loop. `run` must call until the given `Phase` has ended."""

    async def measure(seconds: float, warm_up_s: float) -> Sample:
        measured = await windows.measure(run, seconds, config.server_pids, warm_up_s)
        return sample_of(config, measured, calls_each)

    return await in_windows(config, measure)


async def measure_one_way(
    config: Config,
    run: Callable[[Phase], Awaitable[None]],
    received: Callable[[], Awaitable[bytes]],
) -> Sample:
    """Warm up and measure a one-way sender. A measurement lasts until its messages have arrived.

    `run` counts them in `Phase.sent`. `received` fetches the server's count over a separate
    connection, so that this request does not queue behind the messages.
    """

    async def deliver(seconds: float) -> windows.Window:
        before = int.from_bytes(await received())
        phase, begin = windows.phase(seconds), windows.reading(config.server_pids)
        await run(phase)
        count, given_up_at = 0, time.monotonic() + SETTLE_S_MAX
        while count < phase.sent and time.monotonic() < given_up_at:
            count = int.from_bytes(await received()) - before
        return windows.window(begin, windows.reading(config.server_pids), count)

    async def measure(seconds: float, warm_up_s: float) -> Sample:
        await deliver(warm_up_s)
        return sample_of(config, await deliver(seconds))

    return await in_windows(config, measure)


async def measure_sends(
    config: Config,
    send: Callable[..., Awaitable[object]],
    received: Callable[[], Awaitable[bytes]],
    subject: str | None = None,
) -> Sample:
    """Measure a sender that awaits ``send(payload)``, or ``send(subject, payload)``."""
    work = EVERY_WORK[config.work]
    payload = bytes(work.payload_bytes)

    async def run(phase: Phase) -> None:
        while time.perf_counter_ns() < phase.end_ns:
            for _ in range(work.sends_per_look):
                await (send(payload) if subject is None else send(subject, payload))
            phase.sent += work.sends_per_look

    return await measure_one_way(config, run, received)


def array(work: str) -> bytearray:
    """Allocate a payload and write to it: untouched pages would all map to the zero page."""
    return bytearray(b"x") * EVERY_WORK[work].payload_bytes


def free_port(config: Config) -> int:
    """Find a free port, for a server that cannot report the one it binds."""
    with socket.create_server((config.host, 0)) as probe:
        port: int = probe.getsockname()[1]
        return port


def write_trust(directory: Path, chain_pem: bytes, key_pem: bytes, trust_pem: bytes) -> Config:
    """Write the PEM files that all compared transports share; return their paths as a `Config`."""
    paths = [directory / name for name in ("chain.pem", "key.pem", "trust.pem")]
    paths[1].touch(mode=0o600)
    for path, pem in zip(paths, (chain_pem, key_pem, trust_pem), strict=True):
        path.write_bytes(pem)
    return Config(chain_path=str(paths[0]), key_path=str(paths[1]), trust_path=str(paths[2]))


def negotiated_by_ssl(ssl_object: Any) -> str | None:
    """Version and suite as Python's ssl names them; None for plaintext."""
    if ssl_object is None:
        return None
    return f"{ssl_object.version()} {ssl_object.cipher()[0]}"
