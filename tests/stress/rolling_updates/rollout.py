"""Migrates a cluster from plaintext to TLS and back, node by node, under load."""

from __future__ import annotations

import time
from contextlib import ExitStack
from pathlib import Path

from tests.stress.rolling_updates.cluster import MEMBERS, Cluster, Mode
from tests.stress.rolling_updates.findings import calls
from tests.support.checks import Finding
from tests.support.mount import issue
from ztransport.certs import create_authority

__all__ = ["rollout"]

PLAINTEXT: Mode = ("plaintext", "plaintext")
STEPS: list[Mode] = [("permissive", "plaintext"), ("permissive", "tls"), ("tls", "tls")]


def rollout(folder: Path, pause_s: float) -> list[Finding]:
    """Restart every node once for each migration step, forwards and then backwards.

    In the pause after each restart, the node takes up its share of the load.
    """
    cluster = Cluster(folder, age_ms=0, callers=len(MEMBERS) - 1)
    authority = create_authority("rollout")
    for number, name in enumerate(MEMBERS):
        cluster.mounts[name].put(issue(authority, number)[0], authority.certificate_pem)
    left: dict[str, list[int]] = {}
    with ExitStack() as stack:
        stack.callback(cluster.kill)
        cluster.start(MEMBERS, PLAINTEXT)
        began = time.monotonic()
        time.sleep(pause_s)
        for mode in [*STEPS, *reversed(STEPS[:-1]), PLAINTEXT]:
            _restart_all(cluster, mode, pause_s)
            left.setdefault("/".join(str(one) for one in mode), []).append(_plaintext(cluster))
        cluster.stop_all()
        seconds = time.monotonic() - began
    return _findings(cluster, left, seconds)


def _restart_all(cluster: Cluster, mode: Mode, pause_s: float) -> None:
    for name in MEMBERS:
        print(f"node {name}: accept {mode[0]}, dial {mode[1]}")
        cluster.stop(name)
        cluster.start([name], mode)
        time.sleep(pause_s)


def _plaintext(cluster: Cluster) -> int:
    return sum(cluster.statistics(name)["plaintext_connections"] for name in MEMBERS)


def _findings(cluster: Cluster, left: dict[str, list[int]], seconds: float) -> list[Finding]:
    restarts = len(cluster.ended) - len(MEMBERS)
    only, back = left["tls/tls"][0], left["plaintext/plaintext"][0]
    figures: dict[str, object] = {"plaintext_connections": left}
    return [
        *calls(f"plaintext to TLS and back, {restarts} restarts", cluster.ended, seconds),
        Finding("plaintext connections, TLS only", str(only), "0", only == 0, figures),
        Finding("plaintext connections, back in plaintext", str(back), "more than 0", back > 0),
    ]
