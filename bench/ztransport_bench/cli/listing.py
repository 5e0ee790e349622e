"""The output of `bench list` and `bench env`."""

from __future__ import annotations

from collections.abc import Sequence

from ztransport_bench import proxies
from ztransport_bench.host import environment
from ztransport_bench.host.environment import Environment
from ztransport_bench.host.placement import placement
from ztransport_bench.plan import variants, workloads
from ztransport_bench.plan.targets import GRPC, ZT

__all__ = ["surroundings", "text"]

SHAPES: dict[str | None, str] = {
    "plain": "plaintext – proxy – plaintext",
    "tls": "TLS – proxy – plaintext",
    "mesh": "plaintext – proxy – TLS – proxy – plaintext",
    "mtls": "plaintext – proxy – mutual TLS – proxy – plaintext",
    "sidecars": "TLS – proxy – gateway – sidecars, mutual TLS – broker",
}
DIRECT = {
    "plain": "plaintext to the broker",
    "plain-twin-1": "control: plaintext again, to measure the noise",
    "plain-twin-2": "second control, to test the noise floor",
    "gateway-tls": "TLS – gateway – plaintext – broker",
    "tls": "TLS in the process",
    "mtls": "mutual TLS in the process",
    "edge": "TLS – edge with token, rule and audit log – plaintext",
}


def text() -> str:
    """Format the profiles, variants and workloads as tables, and list the missing proxies."""
    _, missing = proxies.found()
    parts = [
        _table(["profile", "variants", "workloads", "blocks", "minutes"], _profiles()),
        _table(["variant", "path", "protocols", "measurable here"], _variants(missing)),
        'What reports call the "mesh" is proxy-sidecars. They call proxy-mesh a "pair".',
        _table(["workload", "what", "payload B"], _workloads()),
        *(f"missing: {reason}" for reason in missing.values()),
    ]
    return "\n\n".join(parts)


def surroundings() -> Environment:
    """Describe this machine as a record does, with its core placement and installed proxies."""
    tools, _ = proxies.found()
    programs = {name: tool.described() for name, tool in tools.items()}
    return {**environment.collect(), "placement": placement(), "programs": programs}


def _table(headers: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = [headers, *rows]
    widths = [max(len(line[column]) for line in lines) for column in range(len(headers))]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    )


def _profiles() -> list[list[str]]:
    return [
        [
            profile.name,
            str(len(profile.variants)),
            str(len(profile.workloads)),
            str(profile.blocks),
            f"{profile.seconds_max / 60:.0f}",
        ]
        for profile in workloads.load_profiles().values()
    ]


def _variants(missing: dict[str, str]) -> list[list[str]]:
    rows = []
    for variant in variants.VARIANTS.values():
        path = DIRECT.get(variant.name) or SHAPES[variant.shape]
        protocols = [name for name in (ZT, GRPC) if variants.carries(variant.name, name)]
        if not protocols:
            protocols = [f"{ZT} (cluster)"]
        measurable = "no" if variant.proxy in missing else "yes"
        rows.append([variant.name, path, ", ".join(protocols), measurable])
    return rows


def _workloads() -> list[list[str]]:
    presets = workloads.load_workloads().values()
    return [[preset.name, preset.title, str(preset.payload_bytes)] for preset in presets]
