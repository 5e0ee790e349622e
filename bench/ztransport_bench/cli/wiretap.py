"""Verifies which hops are encrypted, by recording each while a marker is sent through it.

A tap is a recording relay on loopback. On a plaintext hop the marker must appear in both
directions. On a TLS hop it must not, and the bytes must begin with a TLS handshake record (RFC 8446
section 5.1).
"""

from __future__ import annotations

import dataclasses
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial

import trio

import ztransport as zt
from ztransport_bench.host import processes, tls_settings
from ztransport_bench.host.processes import scratch_folder
from ztransport_bench.host.tcp_relay import TcpRelay
from ztransport_bench.host.tls_settings import Files
from ztransport_bench.plan import variants
from ztransport_bench.plan.targets import ZT
from ztransport_bench.plan.variants import TLS, Variant
from ztransport_bench.proxies import KINDS, Leg, Ports, Proxy
from ztransport_bench.report.format import markdown

__all__ = ["HEADERS", "Tap", "possible", "prove", "table"]

HEADERS = ["variant", "hop", "expected", "bytes", "begins with", "marker in clear", "as expected"]
HANDSHAKE_RECORD = b"\x16\x03"
LOOPBACK = "127.0.0.1:0"
CLUSTER = "wiretap"
SUBJECT = "echo"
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
        """Whether the marker payload appears unencrypted in either direction of this hop."""
        return marker in self.towards or marker in self.back

    def is_as_expected(self, marker: bytes) -> bool:
        """Whether a plaintext hop shows the marker both ways, or a TLS hop hides it."""
        if self.expected == variants.PLAIN:
            return marker in self.towards and marker in self.back
        return self.towards.startswith(HANDSHAKE_RECORD) and not self.is_clear(marker)


def possible(tools: Collection[str]) -> list[Variant]:
    """List the ZT/1 variants that the installed proxies allow, without the controls.

    It leaves out those of a cluster, whose hops each run captures itself.
    """
    usable = []
    for variant in variants.VARIANTS.values():
        if variant.name in variants.TWINS or not variants.carries(variant.name, ZT):
            continue
        if variant.proxy is None or variant.proxy in tools:
            usable.append(variant)
    return usable


def prove(chosen: Sequence[Variant]) -> tuple[list[Tap], bytes]:
    """Send a random marker through each variant; return the recorded hops and the marker.

    Raises BenchError and zt.Error.
    """
    marker = b"marker-" + secrets.token_hex(16).encode()
    with scratch_folder("wiretap") as folder:
        return trio.run(_prove, chosen, tls_settings.issue(folder), marker), marker


def table(taps: list[Tap], marker: bytes) -> str:
    """Format the recorded hops as a table, with one row per variant and hop."""
    order = list(variants.VARIANTS)
    ordered = sorted(taps, key=lambda tap: (order.index(tap.variant), tap.hop))
    return markdown.table(HEADERS, [_row(tap, marker) for tap in ordered])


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
    for variant in chosen:
        async with _echo(variant, files) as port:
            with ExitStack() as running:
                start = partial(_start_tap, running, taps, variant)
                entry = _start_path(running, variant, files, port, start)
                await _send(variant, files, entry, marker)
    return taps


@asynccontextmanager
async def _echo(variant: Variant, files: Files) -> AsyncIterator[int]:
    """Run an echo server, and yield its port."""
    tls = tls_settings.tls_config(variant.listened, files, listening=True)
    async with zt.open_node(LOOPBACK, cluster=CLUSTER, node_id="broker", tls=tls) as node:
        node.handle(SUBJECT, lambda message: message.payload)
        yield processes.port_of(node.address)


def _start_path(
    running: ExitStack,
    variant: Variant,
    files: Files,
    port: int,
    start_tap: Callable[[str, str, int], int],
) -> int:
    """Start a variant's proxies with a recording relay on each hop; return the port to dial."""
    if variant.proxy is None:
        return start_tap("client – broker", variant.dialled, port)
    kind = KINDS[variant.proxy]
    ports = Ports()
    tool = kind.find()
    behind = start_tap("proxy – broker", variant.listened, port)
    proxy_port = running.enter_context(ports.reserved("127.0.0.1"))
    leg = Leg(proxy_port, behind, accepts_tls=variant.shape != "plain", mutual=variant.is_mutual)
    running.enter_context(Proxy(kind, tool, [leg], files))
    if variant.encrypts_between_proxies:
        between = start_tap("proxy – proxy", TLS, leg.port)
        proxy_port = running.enter_context(ports.reserved("127.0.0.1"))
        leg = Leg(proxy_port, between, dials_tls=True, mutual=variant.is_mutual)
        running.enter_context(Proxy(kind, tool, [leg], files))
    return start_tap("client – proxy", variant.dialled, leg.port)


async def _send(variant: Variant, files: Files, port: int, marker: bytes) -> None:
    tls = tls_settings.tls_config(variant.dialled, files, listening=False)
    if tls is not None:
        tls = dataclasses.replace(tls, require_alpn=variant.require_alpn)
    async with zt.open_node(None, cluster=CLUSTER, node_id="client", tls=tls) as node:
        peer = await node.connect(f"127.0.0.1:{port}", pooled=False)
        await peer.request(SUBJECT, marker)


def _start_tap(
    relays: ExitStack, taps: list[Tap], variant: Variant, hop: str, expected: str, upstream: int
) -> int:
    """Start a recording relay in front of the port `upstream`, and return its own port."""
    tap = Tap(variant.name, hop, expected)
    taps.append(tap)
    recorders = tap.towards.extend, tap.back.extend
    relay = TcpRelay((processes.LOOPBACK, upstream), recorders=lambda: recorders)
    tap.port = relays.enter_context(relay).port
    return tap.port
