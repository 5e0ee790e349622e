"""Synthetic benchmark records with known costs, for testing the statistics and the reports."""

from __future__ import annotations

import base64
import json
import math
import random
import struct
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping
from pathlib import Path

from ztransport_bench.record import KIND, SCHEMA_VERSION, WINDOWS, Record, RunDirectory
from ztransport_bench.record.histograms import (
    COOKIE,
    COOKIE_COMPRESSED,
    DIGITS,
    HEADER,
    VALUE_NS_MAX,
)
from ztransport_bench.record.window import Window

NEGOTIATED = {"version": "TLSv1.3", "cipher_suite": "TLS_AES_128_GCM_SHA256", "group": "X25519"}
PROXIES = ("nginx", "haproxy")
# The synthetic CPU time in µs per message, before noise is added, for each benchmarked setup and
# each of its processes.
COSTS: dict[str, dict[str, float]] = {
    "plain": {"generator": 1.0, "broker": 3.0},
    "plain-twin-1": {"generator": 1.0, "broker": 3.0},
    "plain-twin-2": {"generator": 1.0, "broker": 3.0},
    "tls": {"generator": 1.2, "broker": 3.4},
    "mtls": {"generator": 1.2, "broker": 3.42},
    "proxy-plain:nginx": {"generator": 1.0, "broker": 3.0, "server_proxy": 5.0},
    "proxy-tls:nginx": {"generator": 1.2, "broker": 3.0, "server_proxy": 6.5},
    "proxy-plain:haproxy": {"generator": 1.0, "broker": 3.0, "server_proxy": 4.0},
    "proxy-tls:haproxy": {"generator": 1.2, "broker": 3.0, "server_proxy": 6.0},
}
WORKLOADS = ("request-128-x1", "request-128-x64")


def encoded(values_ns: Iterable[int]) -> str:
    """Encode latencies as the base64 histogram that a record stores."""
    return base64.b64encode(packed(values_ns)).decode()


def packed(values_ns: Iterable[int]) -> bytes:
    """Encode a compressed HdrHistogram (V2), independently of the numpy decoder under test."""
    counts = Counter(map(_slot, values_ns))
    numbers, end = bytearray(), 0
    for slot in sorted(counts):
        if slot > end:
            numbers += _varint(end - slot)
        numbers += _varint(counts[slot])
        end = slot + 1
    header = HEADER.pack(COOKIE, len(numbers), 0, DIGITS, 1, VALUE_NS_MAX, 1.0)
    body = zlib.compress(header + numbers)
    return struct.pack(">II", COOKIE_COMPRESSED, len(body)) + body


def _slot(value: int) -> int:
    power = max(0, value.bit_length() - 11)
    return 1024 * power + (value >> power)


def _varint(number: int) -> bytes:
    """Encode a number as ZigZag LEB128: seven bits a byte, with the sign in the lowest bit."""
    rest = 2 * number if number >= 0 else -2 * number - 1
    found = bytearray()
    while rest > 0x7F:
        found.append(0x80 | rest & 0x7F)
        rest >>= 7
    return bytes([*found, rest])


def manifest(
    variants: Iterable[str] = COSTS,
    workloads: Iterable[str] = WORKLOADS,
    *,
    blocks: int = 12,
    seed: int = 7,
) -> Record:
    """Return the manifest, which holds the settings, of a benchmark run that has just started."""
    return {
        "schema_version": SCHEMA_VERSION,
        "kind": KIND,
        "profile": "quick",
        "command": "ztransport bench run --profile quick",
        "seed": seed,
        "begun_at": "2026-11-22T10:00:00Z",
        "finished_at": None,
        "complete": False,
        "measuring_seconds": 0.0,
        "environment": {"cpu_model": "a <test> processor", "cpu_count": 2, "governor": None},
        "scenario": {
            "variants": list(variants),
            "workloads": list(workloads),
            "blocks_asked": blocks,
            "seconds": 1.0,
            "titles": {"request-128-x64": "request/reply 128 B, 64 in flight"},
            "rates": dict.fromkeys(workloads, 50_000.0),
        },
        "programs": {
            name: {"version": "1.0", "build": "as packaged", "tls_library": "OpenSSL 3.0"}
            for name in PROXIES
        },
        "negotiated": NEGOTIATED,
    }


def window(
    variant: str = "plain",
    block: int = 0,
    *,
    costs: Mapping[str, float] | None = None,
    workload: str = WORKLOADS[0],
    load: str = "open",
    order: int = 0,
    count: int = 50_000,
    latencies_ns: Iterable[int] = (),
    reasons: Iterable[str] = (),
) -> Record:
    """Return the record of one measurement window. It is invalid if ``reasons`` are given."""
    by_role = COSTS.get(variant, {}) if costs is None else costs
    response = encoded(latencies_ns)
    return {
        "schema_version": SCHEMA_VERSION,
        "block": block,
        "order": order,
        "variant": variant,
        "workload": workload,
        "load": load,
        "rate_asked": 50_000.0 if load == "open" else None,
        "generation": block // 3,
        "count": count,
        "sent": count,
        "seconds": 1.0,
        "started_at": "2026-11-22T10:00:00Z",
        "errors": {},
        "valid": not list(reasons),
        "reasons": list(reasons),
        "cpu_us": dict.fromkeys(("generator", "client_proxy", "server_proxy", "gateway", "broker"))
        | dict(by_role),
        "steal_share": 0.0,
        "generator_busy_share": 0.3,
        "negotiated": NEGOTIATED if "tls" in variant else None,
        "histograms": {"response": response, "service": response, "send_delay": encoded([])},
    }


def write_run(
    path: Path,
    costs: Mapping[str, Mapping[str, float]] = COSTS,
    *,
    blocks: int = 12,
    noise: float = 0.01,
    seed: int = 7,
    workloads: Iterable[str] = WORKLOADS,
    samples: int = 0,
) -> Path:
    """Write the result files of a complete benchmark run, with log-normal noise.

    One noise factor applies to a whole block of measurements, and another to each measurement.
    """
    source = random.Random(seed)
    run = RunDirectory.create(path, manifest(costs, workloads, blocks=blocks, seed=seed))
    for block in range(blocks):
        pace = math.exp(source.gauss(0, 0.1))
        for name in workloads:
            for load in ("open", "closed"):
                for order, variant in enumerate(source.sample(list(costs), len(costs))):
                    factor = pace * math.exp(source.gauss(0, noise))
                    own = {role: cost * factor for role, cost in costs[variant].items()}
                    total = sum(own.values())
                    run.append(
                        window(
                            variant,
                            block,
                            costs=own,
                            workload=name,
                            load=load,
                            order=order,
                            count=50_000 if load == "open" else round(1e6 / total),
                            latencies_ns=_latencies(source, total, samples),
                        )
                    )
    run.finish(measuring_seconds=float(len(run.windows)))
    return path


def _latencies(source: random.Random, total_us: float, samples: int) -> list[int]:
    return [round(total_us * 1e4 * math.exp(source.gauss(0, 0.5))) for _ in range(samples)]


SWEPT = {
    "plain": 4.0,
    "plain-twin-1": 4.0,
    "tls": 5.0,
    "mtls": 5.0,
    "proxy-tls:nginx": 10.0,
    "proxy-tls:haproxy": 8.0,
}


def swept(
    path: Path,
    costs: Mapping[str, float] = SWEPT,
    *,
    rates: Iterable[int] = (10_000, 20_000, 110_000),
    blocks: int = 6,
    asked: Iterable[int] = (),
    **facts: object,
) -> Path:
    """Write the result files of a benchmark run that measures several request rates.

    `costs` gives each variant's server CPU time in µs. A latency in ns is that cost times the rate.
    """
    begun = manifest(costs, WORKLOADS[1:], blocks=blocks) | facts
    begun["scenario"] |= {"rates_asked": list(asked), "open_s": 1.0}
    run, noise = RunDirectory.create(path, begun), random.Random(1)
    for block in range(blocks):
        for variant, base in costs.items():
            for rate in (*rates, None):
                cost = base * noise.uniform(0.99, 1.01)
                count = rate or round(1e6 / cost)
                one = window(
                    variant,
                    block,
                    costs={"broker": cost},
                    workload=WORKLOADS[1],
                    load="open" if rate else "closed",
                    count=count,
                    latencies_ns=[round(base * count)] * 200,
                )
                run.append(
                    one
                    | {
                        "rate_asked": rate,
                        "seconds": max(1.0, count * cost / 1e6 * 1.05) if rate else 1.0,
                    }
                )
    run.finish()
    return path


REASONS = [
    "load: other programs took 45 % of the cores, more than 10 %",
    "steal: the host took 30 % of the cores, more than 5.0 %",
    "generator-bound: send delay p99 9.1 ms > 2 ms",
    "overload: 97 % of what was sent was completed",
]


def disturbed(path: Path) -> Path:
    """Write a run in which other load on the machine made every window invalid."""
    write_run(path, blocks=6, samples=200)
    windows = [json.loads(line) for line in (path / WINDOWS).read_text().splitlines()]
    for number, one in enumerate(windows):
        one |= {"valid": False, "reasons": [REASONS[number % len(REASONS)]]}
    (path / WINDOWS).write_text("".join(f"{json.dumps(one)}\n" for one in windows))
    return path


class MemoryRecord:
    """Stands in for a `RunDirectory`, without files or a schema."""

    def __init__(self, manifest: Record) -> None:
        self.manifest = manifest
        self.update = manifest.update
        self.windows: list[Record] = []
        self.rows: list[Window] = []

    def append(self, line: Record) -> None:
        self.windows.append(line)
        self.rows.append(Window.of(line))


def window_at(place, **members) -> Window:
    """A window at a scheduled place, without latencies."""
    cell = place.cell
    line = _BLANK | {"variant": cell.variant, "workload": cell.workload, "load": cell.load}
    line |= {"block": place.block, "round": place.round, "order": place.order}
    return Window.of(line | {"rate_asked": cell.rate, **members})


_BLANK = window("plain") | {"count": 0, "histograms": None}
