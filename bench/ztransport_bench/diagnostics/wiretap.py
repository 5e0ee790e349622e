"""Verifies which hops are encrypted, by recording each while a marker is sent through it.

A tap is a recording relay on loopback. On a plaintext hop the marker must appear in both
directions. On a TLS hop it must not, and the bytes must begin with a TLS handshake record (RFC 8446
section 5.1).
"""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import trio

import ztransport as zt
from ztransport_bench import report
from ztransport_bench.host import processes, tls_settings
from ztransport_bench.host.processes import scratch_folder
from ztransport_bench.host.tls_settings import Files
from ztransport_bench.plan import variants
from ztransport_bench.plan.variants import TLS, Variant
from ztransport_bench.proxies import KINDS, Leg, Ports, Proxy

__all__ = ["HEADERS", "Tap", "possible", "prove", "table"]

HEADERS = ["variant", "hop", "expected", "bytes", "begins with", "marker in clear", "as expected"]
HANDSHAKE_RECORD = b"\x16\x03"
READ_BYTES_MAX = 65_536
LOOPBACK, CLUSTER, SUBJECT = "127.0.0.1:0", "wiretap", "echo"
BEGIN_BYTES = 4


@dataclass(slots=True)
class Tap:
    """The bytes recorded on one hop: `towards` the server, and `back` to the client."""

    variant: str
    hop: str
    expected: str
    towards: bytearray = field(default_factory=bytearray)
    back: bytearray = field(default_factory=bytearray)
    port: int = 0

    def is_clear(self, marker: bytes) -> bool:
        """Whether the marker can be read in either direction."""
        return marker in self.towards or marker in self.back

    def is_as_expected(self, marker: bytes) -> bool:
        """Whether a plaintext hop shows the marker both ways, or a TLS hop hides it."""
        if self.expected == variants.PLAIN:
            return marker in self.towards and marker in self.back
        return self.towards.startswith(HANDSHAKE_RECORD) and not self.is_clear(marker)


def possible(tools: Collection[str]) -> list[Variant]:
    """List the ZT/1 variants that these proxies allow, without the duplicate A/A controls."""
    every = [
        one
        for one in variants.VARIANTS.values()
        if one.name not in (*variants.TWINS, variants.EDGE)
    ]
    return [one for one in every if one.proxy is None or one.proxy in tools]


def prove(chosen: Sequence[Variant]) -> tuple[list[Tap], bytes]:
    """Send a fresh marker through some variants. Raises BenchError and zt.Error."""
    marker = b"marker-" + secrets.token_hex(16).encode()
    with scratch_folder("wiretap") as folder:
        return trio.run(_prove, chosen, tls_settings.issue(folder), marker), marker


def table(taps: list[Tap], marker: bytes) -> str:
    """Format the taps as a table, with one row per variant and hop."""
    order = list(variants.VARIANTS)
    ordered = sorted(taps, key=lambda tap: (order.index(tap.variant), tap.hop))
    return report.table(HEADERS, [_row(tap, marker) for tap in ordered])


def _row(tap: Tap, marker: bytes) -> list[str]:
    return [
        tap.variant,
        tap.hop,
        tap.expected,
        str(len(tap.towards) + len(tap.back)),
        bytes(tap.towards[:BEGIN_BYTES]).hex(" "),
        "yes" if tap.is_clear(marker) else "no",
        "yes" if tap.is_as_expected(marker) else "NO",
    ]


async def _prove(chosen: Sequence[Variant], files: Files, marker: bytes) -> list[Tap]:
    taps: list[Tap] = []
    async with trio.open_nursery() as nursery:
        for variant in chosen:
            start = partial(_start_tap, nursery, taps, variant)
            async with (
                _echo(variant, files) as port,
                _tapped_path(variant, files, port, start) as entry,
            ):
                await _send(variant, files, entry, marker)
        nursery.cancel_scope.cancel()
    return taps


@asynccontextmanager
async def _echo(variant: Variant, files: Files) -> AsyncIterator[int]:
    """Run an echo server, and yield its port."""
    tls = tls_settings.tls_config(variant.listened, files, listening=True)
    async with zt.open_node(LOOPBACK, cluster=CLUSTER, node_id="broker", tls=tls) as node:
        node.handle(SUBJECT, lambda message: message.payload)
        yield processes.port_of(node.address)


@asynccontextmanager
async def _tapped_path(
    variant: Variant, files: Files, port: int, start: Callable[[str, str, int], Awaitable[int]]
) -> AsyncIterator[int]:
    """Start a variant's proxies with a tap on each hop, and yield the port to dial."""
    if variant.proxy is None:
        yield await start("client – broker", variant.dialled, port)
        return
    kind, ports = KINDS[variant.proxy], Ports()
    tool = kind.find()
    with ExitStack() as running:
        behind = await start("proxy – broker", variant.listened, port)
        leg = Leg(
            ports.take(), behind, accepts_tls=variant.shape != "plain", mutual=variant.is_mutual
        )
        running.enter_context(Proxy(kind, tool, [leg], files))
        if variant.encrypts_between_proxies:
            between = await start("proxy – proxy", TLS, leg.port)
            leg = Leg(ports.take(), between, dials_tls=True, mutual=variant.is_mutual)
            running.enter_context(Proxy(kind, tool, [leg], files))
        yield await start("client – proxy", variant.dialled, leg.port)


async def _send(variant: Variant, files: Files, port: int, marker: bytes) -> None:
    tls = tls_settings.tls_config(variant.dialled, files, listening=False)
    if tls is not None:
        tls = dataclasses.replace(tls, require_alpn=variant.require_alpn)
    async with zt.open_node(None, cluster=CLUSTER, node_id="client", tls=tls) as node:
        peer = await node.connect(f"127.0.0.1:{port}", pooled=False)
        await peer.request(SUBJECT, marker)


async def _start_tap(
    nursery: trio.Nursery,
    taps: list[Tap],
    variant: Variant,
    hop: str,
    expected: str,
    upstream_port: int,
) -> int:
    """Start relaying a new port to another, listening in; returns the new port."""
    tap = Tap(variant.name, hop, expected)
    taps.append(tap)
    listeners = await trio.open_tcp_listeners(0, host="127.0.0.1")
    nursery.start_soon(trio.serve_listeners, partial(_relay, tap, upstream_port), listeners)
    port: int = listeners[0].socket.getsockname()[1]
    return port


async def _relay(tap: Tap, upstream_port: int, accepted: trio.SocketStream) -> None:
    upstream = await trio.open_tcp_stream("127.0.0.1", upstream_port)
    async with accepted, upstream, trio.open_nursery() as nursery:
        nursery.start_soon(_copy, accepted, upstream, tap.towards)
        nursery.start_soon(_copy, upstream, accepted, tap.back)


async def _copy(source: trio.SocketStream, sink: trio.SocketStream, heard: bytearray) -> None:
    try:
        while data := await source.receive_some(READ_BYTES_MAX):
            heard += data
            await sink.send_all(data)
        await sink.send_eof()
    except (trio.BrokenResourceError, trio.ClosedResourceError):
        return  # one side ended first, which is how a connection ends
