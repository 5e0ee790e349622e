"""What the rules conclude, and the facts with which the reports explain it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields

from ztransport_bench._public import public
from ztransport_bench.stats.break_even import BreakEven
from ztransport_bench.stats.sweep import Sweep
from ztransport_bench.stats.terms import Reason
from ztransport_bench.verdict.capacity_rules import Capacity
from ztransport_bench.verdict.choice_rules import Choice
from ztransport_bench.verdict.rate_rules import Point
from ztransport_bench.verdict.rate_trials import Trials

__all__ = ["Capacity", "Choice", "Decision", "Evidence", "Judged", "Point"]


@public
@dataclass(frozen=True, slots=True)
class Decision:
    """A run's conclusion. The keys of all its mappings are the names of variants.

    A variant *fits* if it carries the load within the p99 budget. `recommended` names the variant
    to use, or several variants if they tie. `recommended` is empty if the run could not show that
    any variant fits.

    `ruled_out` has the encrypted variants that failed, and also the encrypted variants that work
    but lost to a better variant. `inconclusive` has the variants that the run could not judge. If
    TLS is recommended and mutual TLS fits too, mutual TLS is in neither of these mappings.

    `capacity` is empty unless the run looks for the highest load that fits, as `--rate auto` does.
    `sustained_rate` is the message rate with which you should plan your deployment. At that rate,
    the recommended variant met the budget under sustained load.

    In a cluster, `recommended` names a variant that encrypts every hop, provided that such a
    variant fits. If the network behind your gateway is private, read `first_hop` instead. That
    field names the cheapest variant that fits and encrypts only the hop from the clients.
    `first_hop` is empty if the run cannot tell, or did not measure the variant `gateway-tls`.
    `gateway-tls` appears in `recommended`, `ruled_out` or `inconclusive` only if you asked for that
    variant by name.

    With `--sizes`, a variant is recommended only if it is recommended for every size. A variant
    that failed at any size is ruled out.
    """

    recommended: tuple[str, ...]
    ruled_out: Mapping[str, Reason]
    inconclusive: Mapping[str, Reason]
    capacity: Mapping[str, Capacity]
    sustained_rate: float | None
    first_hop: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class Evidence:
    """What a decision rests on. Its mappings are by variant."""

    sweep: Sweep
    """The results, with the budget that was applied, and the rate at which costs are compared."""
    trials: Mapping[str, Trials]
    choice: Choice
    able: Sequence[str]
    """The variants among which CPU time decided."""
    rate: float | None = None
    """The rate in question, or 0 without one; None if the question is how much load fits."""
    is_offered: bool = True
    """Whether that rate lies within those that were offered."""
    points: Mapping[str, Point] = field(default_factory=dict)
    statuses: Mapping[str, str] = field(default_factory=dict)
    """Whether each point is within the budget, over it or inconclusive."""
    findings: Mapping[str, str] = field(default_factory=dict)
    """The finding for each share of capacity that a staircase gave."""
    first_hop: Choice = field(default_factory=Choice)
    """The choice among the variants that encrypt only the first hop."""
    advisory_ruled_out: Mapping[str, Reason] = field(default_factory=dict)
    advisory_inconclusive: Mapping[str, Reason] = field(default_factory=dict)
    """The reasons against advisory variants, which a decision's own mappings leave out."""
    shortfall: tuple[str, float] | None = None
    """If no variant carries the rate: the one that reached the most, and that throughput."""
    rejected_share: float | None = None
    """If all variants reject too many messages: the least of their shares."""
    needing_load: Sequence[str] = ()
    """The variants whose sustained load the answer needs."""
    to_sustain: Sequence[tuple[str, float]] = ()
    """The variants and rates that still lack that load, in the order to measure them."""
    break_evens: Mapping[str, BreakEven] = field(default_factory=dict)
    """From how many requests on a connection an HTTP server's own TLS or mutual TLS wins."""


@dataclass(frozen=True, slots=True)
class Judged(Decision):
    """A decision with its evidence."""

    evidence: Evidence = field(kw_only=True, repr=False, compare=False)

    @property
    def decision(self) -> Decision:
        """The decision alone, as users get it."""
        return Decision(**{item.name: getattr(self, item.name) for item in fields(Decision)})

    @property
    def rejected_share(self) -> float | None:
        """The share of rejections if they are why nothing is recommended; otherwise None."""
        return None if self.recommended else self.evidence.rejected_share
