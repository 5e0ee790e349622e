"""From windows to what may be said: costs by role, ratios with intervals, and the noise floor.

Every variant is compared with `plain` within each block, and the costs come apart by comparing
variants with one another: `proxy-plain` to `plain` is the hop, `tls` to `plain` the encryption in
the process, `proxy-tls` to `proxy-plain` the encryption at the proxy, and `proxy-tls` and
`proxy-mesh` to `tls` the headline. The first twin of `plain` says what the machine does to equals;
the second, which took no part in that, shows whether it was said honestly.

A scene is made of its valid windows. Where those are too few because the machine was busy, it is
made of all windows without errors and is called rough.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import asdict, dataclass
from statistics import median
from typing import Any

from ztransport_bench.analysis import bootstrap, histograms, validity
from ztransport_bench.analysis.bootstrap import Estimate
from ztransport_bench.analysis.record import Record, Run
from ztransport_bench.host.placement import ON_CLIENT

__all__ = [
    "CPU",
    "CRYPTO",
    "FLOOR",
    "HEADLINE",
    "HOP",
    "METRICS",
    "MTLS",
    "P50",
    "P99",
    "PLAIN",
    "PROXIED",
    "PROXY_MESH",
    "PROXY_MTLS",
    "PROXY_PLAIN",
    "PROXY_TLS",
    "ROLES",
    "THROUGHPUT",
    "TLS",
    "TOTAL",
    "TWIN",
    "TWIN_1",
    "TWIN_2",
    "Comparison",
    "Costs",
    "Scene",
    "Summary",
    "by_block",
    "cores",
    "scene_key",
    "summarise",
    "value",
]

PLAIN, TWIN_1, TWIN_2, TLS, MTLS = "plain", "plain-twin-1", "plain-twin-2", "tls", "mtls"
PROXY_PLAIN, PROXY_TLS, PROXY_MESH = "proxy-plain:", "proxy-tls:", "proxy-mesh:"
PROXY_MTLS = "proxy-mtls:"
ROLES = ("generator", "client_proxy", "server_proxy", "gateway", "broker")

CPU, THROUGHPUT, P50, P99 = "cpu", "throughput", "p50", "p99"
METRICS = {"open": (CPU, P50, P99), "closed": (CPU, THROUGHPUT)}

TOTAL, FLOOR, TWIN = "total", "noise floor", "second twin"
HOP, CRYPTO, PROXIED, HEADLINE = "hop", "crypto", "proxied crypto", "headline"

LAG_SHARE_MAX = 0.1
"""A window that needs this much more time than it was given to finish its work is overloaded."""
BLOCK_SHARE_MIN = 0.5
"""Of the blocks of a row; of twelve these are the six that an interval of 95 % needs."""

Values = dict[int, float]


@dataclass(frozen=True, slots=True)
class Comparison:
    """One variant over another: the ratio of a metric and whether it is more than noise."""

    kind: str
    metric: str
    over: str
    base: str
    ratio: Estimate
    verdict: str

    @property
    def is_resolved(self) -> bool:
        """Whether a difference may be claimed."""
        return self.verdict == bootstrap.RESOLVED


@dataclass(frozen=True, slots=True)
class Costs:
    """What one variant did in one scene; percentiles in µs of response and service time.

    CPU in µs per message, summed in `cpu_us` and by role in `role_cpu_us`; throughput in messages
    per second; a percentile too few samples reach is None. `invalid` counts windows by kind of
    reason, of which a window may have several. Of the `blocks` it was measured in, `blocks_counted`
    have what its ratio needs: a window of it that counts and one of plain, where that was measured.
    A `rough` row also uses the windows that the machine disturbed. `cores` are kept busy by all
    roles together, `server_cores` by the roles beside the server.
    """

    variant: str
    rough: bool
    blocks: int
    blocks_counted: int
    valid: int
    invalid_windows: int
    invalid: dict[str, int]
    completed: int
    cpu_us: Estimate | None
    role_cpu_us: dict[str, float]
    throughput: Estimate | None
    response_us: dict[float, float | None]
    service_us: dict[float, float | None]
    cores: float | None = None
    server_cores: float | None = None
    server_is_saturated: bool = False
    generator_is_saturated: bool = False
    is_overloaded: bool = False

    @property
    def is_thin(self) -> bool:
        """Whether too few blocks have what the row's ratio needs."""
        return self.blocks_counted < BLOCK_SHARE_MIN * self.blocks


@dataclass(frozen=True, slots=True)
class Scene:
    """One workload under one load: `open` at a rate in messages per second, or `closed`.

    `floors` has the noise floor as a ratio by metric, None where the twins are too few.
    """

    workload: str
    title: str
    load: str
    rate: float | None
    costs: list[Costs]
    floors: dict[str, float | None]
    comparisons: list[Comparison]

    @property
    def rough(self) -> bool:
        """Whether the machine was so busy that disturbed windows are used too."""
        return any(costs.rough for costs in self.costs)

    def counts(self, window: Record) -> bool:
        """Whether the scene uses one of its windows."""
        return validity.counts(window, rough=self.rough)

    def windows(self, run: Run, variant: str | None = None) -> list[Record]:
        """Its windows in a run, or those of one variant that it uses."""
        own = [
            one for one in run.windows if scene_key(one) == (self.workload, self.load, self.rate)
        ]
        return [
            one
            for one in own
            if variant is None or (one["variant"] == variant and self.counts(one))
        ]

    def of(self, variant: str) -> Costs | None:
        """The costs of a variant, if it was measured."""
        return next((one for one in self.costs if one.variant == variant), None)

    def between(self, over: str, base: str, metric: str) -> Comparison | None:
        """How one variant compares with another in one metric, if both were measured."""
        wanted = (over, base, metric)
        every = (one for one in self.comparisons if (one.over, one.base, one.metric) == wanted)
        return next(every, None)

    def find(self, kind: str, metric: str) -> list[Comparison]:
        """The comparisons of one kind in one metric, in the order of the variants."""
        return [one for one in self.comparisons if (one.kind, one.metric) == (kind, metric)]


@dataclass(frozen=True, slots=True)
class Summary:
    """All a report says about a run."""

    manifest: Record
    scenes: list[Scene]
    windows: int
    invalid: int
    cut: str | None
    disturbed: int = 0

    def as_json(self) -> dict[str, Any]:
        """The numbers, ready for JSON."""
        return asdict(self)


def summarise(run: Run) -> Summary:
    """Everything a report says. Raises BenchError when a histogram of the record is broken."""
    groups: dict[tuple[str, str, float | None], list[Record]] = {}
    for one in run.windows:
        groups.setdefault(scene_key(one), []).append(one)
    workloads = run.manifest["scenario"]["workloads"]
    known = sorted(
        groups, key=lambda key: (_place(workloads, key[0]), key[1] != "open", key[2] or 0)
    )
    scenes = [_scene(run, groups[key]) for key in known]
    invalid = sum(not validity.counts(one, rough=False) for one in run.windows)
    disturbed = sum(map(validity.is_disturbed, run.windows))
    return Summary(run.manifest, scenes, len(run.windows), invalid, run.cut, disturbed)


def scene_key(window: Record) -> tuple[str, str, float | None]:
    """What the windows of a scene have in common."""
    return window["workload"], window["load"], window["rate_asked"]


def cores(window: Record, roles: Sequence[str] = ROLES) -> float:
    """The cores that some roles kept busy during a window."""
    used_us: float = sum(window["cpu_us"].get(role) or 0.0 for role in roles) * window["count"]
    return used_us / 1e6 / float(window["seconds"] or math.inf)


def value(window: Record, metric: str) -> float | None:
    """A metric of one window; None where it cannot say, as a p99 of too few samples."""
    if metric == CPU:
        return sum(cost for cost in window["cpu_us"].values() if cost) or None
    if metric == THROUGHPUT:
        return window["count"] / window["seconds"] or None
    share = {P50: 0.5, P99: 0.99}[metric]
    return histograms.percentile_us(histograms.decoded(window, "response"), share) or None


def _scene(run: Run, windows: Sequence[Record]) -> Scene:
    """A scene of its valid windows, or a rough one if a row with too few blocks gains by that."""
    sound = _made(run, windows, rough=False)
    if not any(map(_lacks_blocks, sound.costs)):
        return sound
    rough = _made(run, windows, rough=True)
    pairs = zip(sound.costs, rough.costs, strict=True)
    gains = any(
        _lacks_blocks(own) and own.blocks_counted < more.blocks_counted for own, more in pairs
    )
    return rough if gains else sound


def _lacks_blocks(costs: Costs) -> bool:
    return costs.is_thin or costs.blocks_counted < bootstrap.BLOCKS_MIN <= costs.blocks


def _made(run: Run, windows: Sequence[Record], *, rough: bool) -> Scene:
    """A scene of the windows that are used, rough or not."""
    variants = run.manifest["scenario"]["variants"]
    ran = sorted({one["variant"] for one in windows}, key=lambda name: _place(variants, name))
    by_variant = {name: [one for one in windows if one["variant"] == name] for name in ran}
    used = {
        name: [one for one in own if validity.counts(one, rough=rough)]
        for name, own in by_variant.items()
    }
    workload, load, seed = windows[0]["workload"], windows[0]["load"], run.manifest["seed"]
    comparisons, floors = list[Comparison](), dict[str, float | None]()
    for metric in METRICS[load]:
        values = {name: by_block(own, metric) for name, own in used.items()}
        twin = bootstrap.ratio(values.get(TWIN_1, {}), values.get(PLAIN, {}), seed)
        floors[metric] = bootstrap.noise_floor(twin)
        comparisons += _comparisons(metric, values, floors[metric], seed)
    plain = used.get(PLAIN)
    costs = [
        _costs(own, used[name], plain, rough, run.manifest) for name, own in by_variant.items()
    ]
    title = run.manifest["scenario"].get("titles", {}).get(workload, workload)
    return Scene(workload, title, load, windows[0]["rate_asked"], costs, floors, comparisons)


def by_block(windows: Sequence[Record], metric: str) -> Values:
    """A metric by block; a block's repeats count as their mean."""
    found: dict[int, list[float]] = {}
    for one in windows:
        if (known := value(one, metric)) is not None:
            found.setdefault(one["block"], []).append(known)
    return {block: sum(known) / len(known) for block, known in found.items()}


def _comparisons(
    metric: str, values: dict[str, Values], floor: float | None, seed: int
) -> Iterator[Comparison]:
    for kind, over, base in _pairs(list(values)):
        estimate = bootstrap.ratio(values[over], values[base], seed)
        if estimate is not None:
            said = bootstrap.verdict(estimate, floor)
            yield Comparison(kind, metric, over, base, estimate, said)


def _pairs(variants: Sequence[str]) -> Iterator[tuple[str, str, str]]:
    """(kind, over, base) of everything that is compared, as far as both were measured."""
    own = {TWIN_1: FLOOR, TWIN_2: TWIN}
    pairs = [(own.get(name, TOTAL), name, PLAIN) for name in variants if name != PLAIN]
    pairs += [(CRYPTO, name, PLAIN) for name in (TLS, MTLS)]
    for name in variants:
        proxy = name.partition(":")[2]
        if name.startswith(PROXY_PLAIN):
            pairs.append((HOP, name, PLAIN))
        elif name.startswith((PROXY_TLS, PROXY_MESH)):
            pairs += [(PROXIED, name, PROXY_PLAIN + proxy), (HEADLINE, name, TLS)]
        elif name.startswith(PROXY_MTLS):
            pairs += [(PROXIED, name, PROXY_PLAIN + proxy), (HEADLINE, name, MTLS)]
    return (pair for pair in pairs if pair[1] in variants and pair[2] in variants)


def _costs(
    windows: Sequence[Record],
    used: Sequence[Record],
    plain: Sequence[Record] | None,
    rough: bool,
    manifest: Record,
) -> Costs:
    """The costs of a variant from those of its windows that are used, and of plain's."""
    seed = manifest["seed"]
    invalid = [one for one in windows if not validity.counts(one, rough=False)]
    reasons = Counter(
        kind
        for one in invalid
        for kind in dict.fromkeys(reason.partition(":")[0] for reason in one["reasons"])
    )
    own = by_block(used, CPU)
    return Costs(
        variant=windows[0]["variant"],
        rough=rough,
        blocks=len({one["block"] for one in windows}),
        blocks_counted=len(own if plain is None else own.keys() & by_block(plain, CPU).keys()),
        valid=len(windows) - len(invalid),
        invalid_windows=len(invalid),
        invalid=dict(reasons),
        completed=sum(one["count"] for one in used),
        cpu_us=bootstrap.level(own, seed),
        role_cpu_us=_role_costs(used, seed),
        throughput=bootstrap.level(by_block(used, THROUGHPUT), seed),
        response_us=_percentiles(used, "response"),
        service_us=_percentiles(used, "service"),
        **(_utilisation(used, manifest) if used else {}),
    )


def _utilisation(used: Sequence[Record], manifest: Record) -> dict[str, Any]:
    """How busy the cores were in the median window, and whether the offered rate was carried."""
    beside_server = [role for role in ROLES if role not in ON_CLIENT]
    total = median(map(cores, used))
    server = median(one.get("server_busy_share") or cores(one, beside_server) for one in used)
    client = median(one.get("client_busy_share") or cores(one, ON_CLIENT) for one in used)
    shared = set(manifest["scenario"].get("placement", {}).values())
    if len(shared) == 1 and not manifest.get("hosts"):
        server = total
    # A closed loop fills a core by design: there it matters which one is the bottleneck.
    is_open = used[0]["load"] == "open"
    return {
        "cores": total,
        "server_cores": median(cores(one, beside_server) for one in used),
        "server_is_saturated": server >= validity.SATURATED_SHARE,
        "generator_is_saturated": client >= validity.SATURATED_SHARE
        and (is_open or client > server),
        "is_overloaded": is_open and 2 * sum(_lags(one, manifest) for one in used) >= len(used),
    }


def _lags(window: Record, manifest: Record) -> bool:
    """Whether an open-loop window gave up on messages, or ended long after its last one was due."""
    if validity.OVERLOAD_ERRORS & window.get("errors", {}).keys():
        return True
    asked = window.get("seconds_asked") or manifest["scenario"].get("open_s")
    asked = asked or window.get("sent", 0) / window["rate_asked"] or math.inf
    if window["seconds"] <= (1 + LAG_SHARE_MAX) * asked:
        return False
    times = histograms.decoded(window, "service")
    fastest_s = times.value_at(0) / 1e9 if times else 0.0
    return bool(window["seconds"] - fastest_s > (1 + LAG_SHARE_MAX) * asked)


def _role_costs(windows: Sequence[Record], seed: int) -> dict[str, float]:
    found = {}
    for role in ROLES:
        own = {i: one["cpu_us"][role] for i, one in enumerate(windows) if one["cpu_us"].get(role)}
        if (middle := bootstrap.level(own, seed)) is not None:
            found[role] = middle.median
    return found


def _percentiles(windows: Sequence[Record], kind: str) -> dict[float, float | None]:
    whole = histograms.merged(histograms.decoded(one, kind) for one in windows)
    return {share: histograms.percentile_us(whole, share) for share in histograms.PERCENTILES}


def _place(order: Sequence[str], name: str) -> tuple[int, str]:
    return (order.index(name) if name in order else len(order), name)
