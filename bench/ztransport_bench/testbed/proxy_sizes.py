"""Sizes proxies for a run's connections, since unused slots would count as their memory."""

from __future__ import annotations

from ztransport_bench.plan.targets import ZT
from ztransport_bench.plan.variants import Variant
from ztransport_bench.plan.workloads import Workload
from ztransport_bench.proxies.model import DESCRIPTORS_MIN

__all__ = ["ProxySizes"]

_MARGIN = 2
"""The connections of the previous window may still be open."""


class ProxySizes:
    """The open files that each variant's proxies are sized for.

    The first size is an estimate, because only the run finds out what the search for the peak, an
    overload or the user's client needs. A proxy that outgrows its size gets a larger one.
    """

    def __init__(self, work: Workload | None = None) -> None:
        # A proxy opens a connection for each that it accepts.
        needed = 2 * _MARGIN * _connections(work) if work else 0
        self._first = max(DESCRIPTORS_MIN, 1 << (needed - 1).bit_length())
        self._enlarged: dict[str, int] = {}

    def of(self, variant: Variant) -> int:
        """Return the size for the next start of a variant's proxies."""
        return self._enlarged.get(variant.key, self._first)

    def enlarge(self, variant: Variant) -> None:
        """Double the size of a variant's proxies for the rest of the run."""
        self._enlarged[variant.key] = 2 * self.of(variant)


def _connections(work: Workload) -> int:
    """Estimate a load's connections. Only ZT/1 shares them among calls all along the path."""
    is_multiplexed = work.protocol == ZT and work.pattern != "connect" and not work.client
    return work.senders + work.subscribers if is_multiplexed else work.in_flight
