"""Says which key exchange a cost of new connections was measured with."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from ztransport_bench.record import Record, origin
from ztransport_bench.stats.statistics import Scene

_DEFAULT_GROUP = "X25519MLKEM768"
_DEFAULT_COST = 1.2
"""A server's CPU time for a connection with the library's default group, over that with X25519."""


def key_exchange(manifest: Record, scenes: Iterable[Scene]) -> Iterator[str]:
    """Name the key exchange if any of these results is of new connections with TLS."""
    group = (manifest["negotiated"] or {}).get("group")
    if group and any(origin.pattern(manifest, scene.workload) == "connect" for scene in scenes):
        yield (
            f"New connections used the key exchange {group}. The library's default, "
            f"{_DEFAULT_GROUP}, costs a server about {_DEFAULT_COST} times as much."
        )
