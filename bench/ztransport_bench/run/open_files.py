"""Refuses a run whose connections exceed the limit on open files, before a variant is blamed."""

from __future__ import annotations

from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan.targets import GRPC, HTTP
from ztransport_bench.plan.workloads import Profile, Workload
from ztransport_bench.proxies.model import SPARE_DESCRIPTORS

SPARE_CONNECTIONS = 16
"""The connections of probes, captures and other brokers, which add to the workload's."""


def require_enough(profile: Profile, limit: int) -> None:
    """Raise BenchError unless every process of a run fits within `limit` open files."""
    has_proxy = bool(profile.rtt_s) or any(variant.proxy for variant in profile.all_variants)
    for work in map(profile.work, profile.workloads):
        connections = _connections(work, has_proxy=has_proxy)
        # A proxy opens a connection for each that it accepts, as a gateway does for a publisher.
        is_relayed = has_proxy or (work.pattern == "publish" and work.via == "gateway")
        needed = (connections + SPARE_CONNECTIONS) * (2 if is_relayed else 1) + SPARE_DESCRIPTORS
        if needed > limit:
            raise BenchError(
                f"{connections:,} connections need {needed:,} open files, but the limit is "
                f"{limit:,}: raise it with ulimit -n {needed}, or give fewer --connections or "
                "--in-flight"
            )


def _connections(work: Workload, *, has_proxy: bool) -> int:
    """Count a workload's connections at one time. For gRPC, nginx opens one for each call."""
    is_proxied_grpc = work.protocol == GRPC and has_proxy
    has_one_for_each_call = work.pattern == "connect" or work.wire == HTTP or is_proxied_grpc
    return work.in_flight if has_one_for_each_call else work.senders + work.subscribers
