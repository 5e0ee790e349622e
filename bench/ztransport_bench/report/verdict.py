"""What a run says in words, and which way to encrypt a given budget pays for."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from ztransport_bench.analysis import bootstrap, coverage
from ztransport_bench.analysis import statistics as st
from ztransport_bench.analysis.statistics import Comparison, Scene, Summary
from ztransport_bench.plan import workloads

__all__ = [
    "MEASURED_AS",
    "Choice",
    "Column",
    "caveats",
    "cheapest",
    "choices",
    "columns",
    "main_scene",
    "marked",
    "noise",
    "pairs",
    "percent",
    "proxy",
    "sentence",
    "title",
    "way",
]

PROXY_TITLES = {"haproxy": "HAProxy", "envoy": "Envoy", "relay": "the minimal relay"}
MAIN_WORKLOAD = "request-128-x64"  # the first one measured where this was not
UNCOMPARED = "This run does not compare encryption with plaintext."
NOTHING_VALID = "No block has usable windows of both plaintext and TLS: nothing can be compared."
MEASURED_AS = (
    "At part load messages are sent at a fixed rate. At full load, in the closed loop, each answer "
    "is followed by the next message. The CPU of all processes on the way is added up."
)
TIMES_FROM = 2.0  # from here on a ratio is said as "2.3 times as high", below as "15 % higher"
SMALL_BYTES_MAX = 1024
FAVOURED = "nginx"  # of several proxies the headline names this one, or the first
LOADS = {"open": "part load", "closed": "full load"}
COLUMNS = (
    ("CPU at part load", "open", st.CPU),
    ("CPU at full load", "closed", st.CPU),
    ("throughput", "closed", st.THROUGHPUT),
    ("p50 latency", "open", st.P50),
    ("p99 latency", "open", st.P99),
)


class Column(NamedTuple):
    """A metric of the main workload under one load."""

    title: str
    scene: Scene
    metric: str


@dataclass(frozen=True, slots=True)
class Choice:
    """One way to encrypt at a load: the cores it keeps busy in all roles together."""

    variant: str
    cores: float
    fits: bool


def main_scene(summary: Summary, load: str = "open") -> Scene | None:
    """The scene the headline speaks of, of those under a load that have plaintext and TLS."""
    known = [
        scene
        for scene in summary.scenes
        if scene.load == load and scene.of(st.PLAIN) and scene.of(st.TLS)
    ]
    return next((one for one in known if one.workload == MAIN_WORKLOAD), next(iter(known), None))


def sentence(summary: Summary) -> str:
    """What TLS in the process costs in CPU, in one sentence that can be repeated without the page.

    It speaks of all workloads and loads that were measured, so that it claims no equality where
    one of them shows a difference.
    """
    found: dict[str, list[tuple[Scene, Comparison]]] = {}
    for scene in summary.scenes:
        if one := scene.between(st.TLS, st.PLAIN, st.CPU):
            found.setdefault(_situation(scene), []).append((scene, one))
    if not found:
        return NOTHING_VALID if main_scene(summary) or main_scene(summary, "closed") else UNCOMPARED
    *most, last = [f"{_amount(own)} for {situation}" for situation, own in found.items()]
    listed = f"{', '.join(most)} and {last}" if most else last
    doubts = _doubts([pair for own in found.values() for pair in own])
    return f"Compared with plaintext, the CPU cost of TLS in the process is {listed}{doubts}."


def pairs(summary: Summary) -> list[tuple[str, str]]:
    """Over and base of the ways that are compared in every workload.

    These are TLS in the process, at a proxy and between two; of several proxies the one that is
    most widely used.
    """
    ran = dict.fromkeys(costs.variant for scene in summary.scenes for costs in scene.costs)
    found = [(st.TLS, st.PLAIN)]
    for prefix in (st.PROXY_TLS, st.PROXY_MESH):
        of_kind = [name for name in ran if name.startswith(prefix)]
        if of_kind:
            found.append((min(of_kind, key=lambda name: not name.endswith(FAVOURED)), st.TLS))
    return found


def columns(summary: Summary) -> list[Column]:
    """What was measured of the main workload."""
    scenes = {load: main_scene(summary, load) for load in LOADS}
    found = ((name, scenes[load], metric) for name, load, metric in COLUMNS)
    return [Column(name, scene, metric) for name, scene, metric in found if scene]


def caveats(summary: Summary) -> list[str]:
    """What a reader must know before believing: what is missing, invalid, or noisier than said."""
    found = [summary.cut] if summary.cut else []
    blocks = min((one.blocks for scene in summary.scenes for one in scene.costs), default=0)
    asked = summary.manifest["scenario"]["blocks_asked"]
    if not summary.manifest["complete"]:
        found.append("The run was not finished: fewer blocks than asked, wider intervals.")
    elif blocks < asked:
        found.append(f"Time was up after {blocks} of {asked} blocks: wider intervals.")
    if summary.invalid:
        found.append(
            f"{summary.invalid} of {summary.windows} windows are invalid: {_fate(summary)}"
        )
    found += coverage.doubts(summary)
    found += [_unsaid(scene) for scene in summary.scenes if scene.floors[st.CPU] is None]
    found += [line for scene in summary.scenes for line in _dishonest(scene)]
    return found


def title(scene: Scene) -> str:
    """A scene in words: "request/reply 128 B at 50,000 messages/s" or "…, closed loop"."""
    if scene.load == "closed":
        return f"{scene.title}, closed loop"
    return f"{scene.title} at {scene.rate or 0:,.0f} messages/s"


def marked(text: str, *scenes: Scene) -> str:
    """The title of a table, a row or a section; it says so where one of its scenes is rough."""
    return f"{text}, {coverage.ROUGH}" if any(scene.rough for scene in scenes) else text


def noise(scene: Scene, metric: str) -> str:
    """The noise floor of a metric: "± 1.4 %"."""
    floor = scene.floors.get(metric)
    return "unknown" if floor is None else f"± {percent(floor - 1)}"


def percent(share: float) -> str:
    """A share as a percentage of two digits: 0.0142 is "1.4 %"."""
    shown = abs(share) * 100
    return f"{shown:.1f} %" if shown < 10 else f"{shown:.0f} %"


def choices(scene: Scene, messages_per_second: float, cores_max: float) -> list[Choice]:
    """Every way to encrypt of an open-loop scene, the cheapest first.

    The upper end of the interval of CPU per message is taken, so that what fits, fits. CPU per
    message depends on the rate: trust the answer near the rate the scene was measured at.
    """
    found = []
    for costs in scene.costs:
        if costs.cpu_us is not None and _encrypts(costs.variant):
            cores = costs.cpu_us.high * messages_per_second / 1e6
            found.append(Choice(costs.variant, cores, fits=cores <= cores_max))
    return sorted(found, key=lambda choice: choice.cores)


def cheapest(found: list[Choice]) -> Choice | None:
    """The cheapest choice within the budget; None when nothing is."""
    return next((choice for choice in found if choice.fits), None)


def _encrypts(variant: str) -> bool:
    return variant in (st.TLS, st.MTLS) or variant.startswith((st.PROXY_TLS, st.PROXY_MESH))


def _doubts(found: list[tuple[Scene, Comparison]]) -> str:
    """Why the figures of a sentence are not sure, in brackets; empty where they are."""
    doubts = [coverage.ROUGH] if any(scene.rough for scene, _ in found) else []
    if any(one.verdict == bootstrap.TOO_FEW for _, one in found):
        doubts.append("too few blocks to know the noise")
    return f" ({'; '.join(doubts)})" if doubts else ""


def _situation(scene: Scene) -> str:
    """What is sent and how fast, so that a few words cover several workloads."""
    work = workloads.load_workloads().get(scene.workload)
    if work is None:
        return scene.title
    if work.pattern == "connect":
        return "new connections"
    if work.payload_bytes > SMALL_BYTES_MAX:
        return f"messages of {work.payload_bytes // 1024:,} KiB"
    return f"small messages at {LOADS[scene.load]}"


def _amount(found: list[tuple[Scene, Comparison]]) -> str:
    """By how much the cost differs, from the least to the most; what the noise hides is nothing."""
    hidden = [scene for scene, one in found if one.verdict == bootstrap.NOT_RESOLVED]
    if len(hidden) == len(found):
        widest = max(hidden, key=lambda scene: scene.floors[st.CPU] or 1.0)
        return f"within the noise ({noise(widest, st.CPU)})"
    ratios = [1.0] * bool(hidden)
    ratios += [one.ratio.median for _, one in found if one.verdict != bootstrap.NOT_RESOLVED]
    least, most = sorted((min(ratios), max(ratios)), reverse=max(ratios) <= 1)
    (low, unit), (high, last_unit) = _difference(least), _difference(most)
    if least == 1:
        return f"up to {high} {last_unit}"
    if unit != last_unit:
        return f"{low} {unit} to {high} {last_unit}"
    return f"{high} {unit}" if low == high else f"{low} to {high} {unit}"


def _difference(ratio: float) -> tuple[str, str]:
    """A ratio as a number and what it counts: "15", "% higher" or "2.3", "times as high"."""
    if ratio >= TIMES_FROM:
        return f"{ratio:.1f}", "times as high"
    share = float(percent(ratio - 1).removesuffix(" %"))
    return f"{share:g}", "% higher" if ratio > 1 else "% lower"


def way(variant: str) -> str:
    """A variant in words."""
    kind = variant.partition(":")[0]
    words = {
        st.PLAIN: "plaintext",
        st.TWIN_1: "plaintext, first twin",
        st.TWIN_2: "plaintext, second twin",
        st.TLS: "TLS in the process",
        st.MTLS: "mutual TLS in the process",
        "proxy-plain": f"plaintext through {proxy(variant)}",
        "proxy-tls": f"TLS at {proxy(variant)}",
        "proxy-mesh": f"TLS between two proxies ({proxy(variant)})",
    }
    return words.get(kind, variant)


def proxy(variant: str) -> str:
    """The proxy of a variant as its makers write it; empty where there is none."""
    name = variant.partition(":")[2]
    return PROXY_TITLES.get(name, name)


def _fate(summary: Summary) -> str:
    """What became of the windows that are invalid."""
    if not any(scene.rough for scene in summary.scenes):
        return "left out."
    return (
        "the machine was busy. Those without errors are used all the same, so intervals are wide. "
        "`ztransport bench doctor` says what to stop for a sure answer."
    )


def _unsaid(scene: Scene) -> str:
    return f"{title(scene)}: too few blocks of plain and its twin to know the noise."


def _dishonest(scene: Scene) -> Iterator[str]:
    for metric in scene.floors:
        for one in scene.find(st.TWIN, metric):
            if one.is_resolved:
                yield (
                    f"{title(scene)}: the second twin of plaintext differs in {metric} by "
                    f"{percent(one.ratio.median - 1)}, though it is the same: distrust "
                    "differences of that size."
                )
