"""The experiment that a manifest describes, with the defaults for records of earlier releases."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, fields

from ztransport_bench.plan.variants import GATEWAY_TLS
from ztransport_bench.record.file import Record


@dataclass(frozen=True, slots=True)
class Scenario:
    """What reports read of a manifest's "scenario". An absent or null key has its default here."""

    variants: Sequence[str] = ()
    workloads: Sequence[str] = ()
    blocks_asked: int = 0
    """The planned number of blocks."""
    advisory: Sequence[str] = ()
    """The variants that only inform the advice. A check does not judge them."""
    targets: Sequence[Record] = ()
    """The external endpoints of `--target`."""
    custom: Record = field(default_factory=dict)
    """The user's workload; empty in a run of presets."""
    sizes: Mapping[str, Record] = field(default_factory=dict)
    """The workloads of `--sizes`, by name."""
    cluster: Sequence[str] = ()
    """The workloads that run in a cluster."""
    grpc: Sequence[str] = ()
    """The workloads that use gRPC."""
    lead: Sequence[str] = ()
    """The workloads that are measured first."""
    shown: Sequence[str] = ()
    """The workloads of the summary; all if empty."""
    brokers: Mapping[str, int] = field(default_factory=dict)
    """The number of brokers of each workload that has several."""
    sparse: Mapping[str, int] = field(default_factory=dict)
    """The number of blocks of each workload that has a number of its own."""
    titles: Mapping[str, str] = field(default_factory=dict)
    """The title of each workload."""
    calibration: Mapping[str, Record] = field(default_factory=dict)
    """By workload, the results of the probes before the first block."""
    placement: Mapping[str, int] = field(default_factory=dict)
    """The core of each role."""
    cluster_placement: Mapping[str, int] = field(default_factory=dict)
    """The core of each role in the workloads of `cluster`."""
    rates_asked: Sequence[float] = ()
    """The rates of `--rate`."""
    latency_rate: float | None = None
    """The profile's rate for measuring latency. A slow workload is offered less."""
    is_rate_sweep: bool = False
    """Whether the run chose `rates_asked` itself, for `--rate auto`."""
    staircase_budget_s: float | None = None
    """The budget for the p99 that the capacity search follows."""
    staircase_fit: bool = False
    """Whether capacities are fitted to the search's windows. Earlier releases did not fit them."""
    ceilings: Mapping[str, Mapping[str, float]] = field(default_factory=dict)
    """Only in records of 0.6.0: the highest rate offered, by workload and variant."""
    duration_s: float | None = None
    """The value of `--duration`."""
    settling: Record = field(default_factory=dict)
    """Only in records of 0.17.0: one of the `warm_ups`, which all variants shared."""
    warm_ups: Mapping[str, Record] = field(default_factory=dict)
    """With `--command`, by variant: the `requests` that warm it, and whether it `is_settled`."""
    open_s: float | None = None
    """The profile's seconds of open loop."""
    key_type: str | None = None
    """The value of `--key-type`, unless that is the default."""
    emulated_rtt_s: float | None = None
    reference: Record | None = None
    """The workload of the echo that tracks the machine's speed; None if the run has none."""

    @property
    def client(self) -> Record:
        """The user's client of `--client`; empty if the built-in load generator made the load."""
        client: Record = self.custom.get("client", {})
        return client

    @property
    def program(self) -> str:
        """The name of the program that `--command` starts; empty for any other server."""
        return str(self.custom["handler"]["name"]) if self.custom.get("commands") else ""

    @property
    def tls_owner(self) -> str:
        """The name of the server in "TLS in uvicorn"; empty if "the process" is clear enough."""
        has_tls_in_gateway = GATEWAY_TLS in self.variants and not self.targets
        return self.program or ("ztransport" if has_tls_in_gateway else "")

    @property
    def is_http(self) -> bool:
        """Whether the load is the built-in one of HTTP/1.1."""
        return self.custom.get("protocol") == "http"

    def judges(self, rate: float | None) -> bool:
        """Whether failures under this load, None for the closed loop, count at the user's rates.

        An ordinary server may drop requests under a load that only the run has chosen.
        """
        if not (self.rates_asked and (self.program or self.is_http)):
            return True
        return rate in self.rates_asked

    @property
    def has_pids(self) -> bool:
        """Whether any target names its processes, so that its CPU time is known."""
        return any(target.get("pids") for target in self.targets)


_OTHER_KEYS = {"is_rate_sweep": "ladder"}
_MEMBERS = {_OTHER_KEYS.get(member.name, member.name): member.name for member in fields(Scenario)}
"""The name of each member of `Scenario`, by its stored key."""


def scenario_of(manifest: Record) -> Scenario:
    """Read a manifest's scenario. It is not cached, because a run updates its manifest."""
    stored = manifest["scenario"]
    members = {name: stored[key] for key, name in _MEMBERS.items() if stored.get(key) is not None}
    return Scenario(**members)
