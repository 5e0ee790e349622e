"""Tabulates a simulation record: each target (bar), the result, and whether it is met."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from comparisons.sim import plan
from comparisons.sim.reference import reference
from ztransport_bench import record
from ztransport_bench.report.format import markdown

HEADERS = ("experiment", "at", "bar", "found", "holds")
TICKS_APART_MAX = 1.0
REFERENCE_RUNS = {100: 400, 1_000: 200, 10_000: 40}
# The share of members that a rumour reaches, by packet loss in percent, if each member forwards it
# once to two others: the fixed point of s = 1 - exp(-2 s (1 - loss)).
ONE_SHOT = {0: 0.797, 10: 0.732, 30: 0.511}
ONE_SHOT_APART_MAX = 0.05
# The dissemination targets for `EAGER_NODES` members with default settings. By packet loss in
# percent: the most gossip ticks (200 ms each) that a rumour may take to reach 99 % of the members,
# and to reach all of them.
EAGER_NODES = 10_000
EAGER_BARS = {0: (10, 13), 10: (10, 13), 30: (None, 16)}
STARVED_BAD_RUNS_MAX = 20
STARVED_RUNS = 3_600
STARVED_SIZES = (50, 200)
MEMORY_BYTES_MAX = 16 * 2**30
Cell = dict[str, Any]


@dataclass(frozen=True, slots=True)
class Row:
    """One table row. `bar` is the target value, and `holds` whether it is met (None: no target)."""

    experiment: str
    at: str
    bar: str
    found: str
    holds: bool | None = None

    def cells(self) -> tuple[str, str, str, str, str]:
        """Return the row's cells as text."""
        verdict = {True: "yes", False: "NO", None: ""}[self.holds]
        return self.experiment, self.at, self.bar, self.found, verdict


def select(found: record.Record, experiment: str, **wanted: object) -> list[Cell]:
    """Return an experiment's results with the given parameter values, smallest cluster first."""
    cells: list[Cell] = found["cells"]
    chosen = [
        cell
        for cell in cells
        if cell["experiment"] == experiment
        and all(cell[key] == value for key, value in wanted.items())
    ]
    return sorted(chosen, key=lambda cell: (cell["nodes"], cell["loss_percent"]))


def _at(cell: Cell) -> str:
    return f"N = {cell['nodes']:,}, {cell['loss_percent']:g} % loss"


def _dissemination(simulation: record.Record) -> Iterator[Row]:
    for cell in select(simulation, "dissemination", arm="reference"):
        nodes = cell["nodes"]
        results = cell["results"]
        ideal = reference(nodes, cell["loss_percent"] / 100, REFERENCE_RUNS[nodes], seed=1)
        pairs = [
            (results["rounds_to_half"]["p50"], ideal.half),
            (results["rounds_to_99_percent"]["p50"], ideal.most),
            (results["rounds_to_all"]["p50"], ideal.all),
        ]
        # Simulated times are whole gossip ticks plus network delay, so round them to compare with
        # the ideal model, which has no delay.
        apart = max(abs(round(ours) - theirs) for ours, theirs in pairs)
        bar = " / ".join(f"{theirs:g}" for _, theirs in pairs)
        shown = " / ".join(f"{ours:.1f}" for ours, _ in pairs)
        yield Row(
            "ticks to half / 99 % / all", _at(cell), f"{bar} ± 1", shown, apart <= TICKS_APART_MAX
        )
    for cell in select(simulation, "dissemination", arm="default"):
        yield _eager(cell)
    for cell in select(simulation, "dissemination", arm="one-shot"):
        share = cell["results"]["share_reached"]["p50"]
        expected = ONE_SHOT[cell["loss_percent"]]
        near = abs(share - expected) <= ONE_SHOT_APART_MAX
        shown = f"{100 * share:.0f} %"
        yield Row("reached by Zeebe's one-shot", _at(cell), f"{100 * expected:.0f} %", shown, near)


def _eager(cell: Cell) -> Row:
    """Build the row for the gossip ticks that a rumour needs to spread with default settings.

    Only the cluster of 10,000 members has a target.
    """
    ticks_to_most = cell["results"]["rounds_to_99_percent"]["p50"]
    ticks_to_all = cell["results"]["rounds_to_all"]["p50"]
    bars = EAGER_BARS if cell["nodes"] == EAGER_NODES else {}
    bar_most, bar_all = bars.get(cell["loss_percent"], (None, None))
    targets = []
    are_met = []
    for name, ticks, ticks_max in (
        ("99 %", ticks_to_most, bar_most),
        ("all", ticks_to_all, bar_all),
    ):
        if ticks_max is not None:
            targets.append(f"{name} ≤ {ticks_max}")
            are_met.append(ticks <= ticks_max)
    bar = ", ".join(targets)
    ok = all(are_met) if targets else None
    shown = f"{ticks_to_most:.1f} / {ticks_to_all:.1f}"
    return Row("ticks to 99 % / all, eager as by default", _at(cell), bar, shown, ok)


def _detection(simulation: record.Record) -> Iterator[Row]:
    bars = {100: (7.5, 10.5), 10_000: (10.0, None)}
    for cell in select(simulation, "detection"):
        results = cell["results"]
        times = results["seconds_to_each"]
        p50, p99 = bars.get(cell["nodes"], (None, None))
        bar = ", ".join(
            f"{name} ≤ {value:g} s" for name, value in (("p50", p50), ("p99", p99)) if value
        )
        ok = (p50 is None or times["p50"] <= p50) and (p99 is None or times["p99"] <= p99)
        shown = f"p50 {times['p50']:.2f} s, p99 {times['p99']:.2f} s ({cell['runs']} kills)"
        yield Row("kill -9 to failed", _at(cell), bar, shown, ok if bar else None)
        wrong = results["false_deaths"] + results["members_that_never_noticed"]
        yield Row("… false or unnoticed deaths", _at(cell), "0", str(wrong), wrong == 0)
        spread = results["seconds_from_first_to_all"]
        shown = f"p50 {spread['p50']:.2f} s, max {spread['max']:.2f} s"
        small = cell["nodes"] == 100
        yield Row(
            "… first to last member",
            _at(cell),
            "≤ 0.25 s" if small else "",
            shown,
            spread["max"] <= 0.25 if small else None,
        )
        sent = results["datagrams_per_member_besides_probes"]["p50"]
        large = cell["nodes"] == 10_000
        yield Row(
            "… datagrams a member for one death",
            _at(cell),
            "≤ 60" if large else "",
            f"{sent:.1f}",
            sent <= 60 if large else None,
        )


def _suspicions(simulation: record.Record) -> Iterator[Row]:
    for cell in select(simulation, "suspicions"):
        results = cell["results"]
        expected = results["expected"]
        sigma = results["standard_deviation"]
        bar = f"{expected:.1f} ± {max(0.1 * expected, 3 * sigma):.1f}"
        shown = f"{results['failed']} of {results['probes']:,} probes"
        yield Row("false suspicions", _at(cell), bar, shown, results["within_bound"])
        deaths = results["false_deaths"]
        yield Row("… false deaths", _at(cell), "0", str(deaths), deaths == 0)


def grid(found: record.Record, arm: str) -> dict[tuple[int, float, float], tuple[int, int]]:
    """Count the runs that declared a live member dead, and all runs, with CPU-starved members.

    The key is the cluster size, the packet loss and the percentage of starved members.
    """
    sums: dict[tuple[int, float, float], tuple[int, int]] = {}
    for cell in select(found, "starved", arm=arm):
        key = (cell["nodes"], cell["loss_percent"], cell["starved_percent"])
        bad, runs = sums.get(key, (0, 0))
        sums[key] = (bad + cell["results"]["runs_with_a_false_death"], runs + cell["runs"])
    return sums


def _sums(simulation: record.Record, arm: str, sizes: tuple[int, ...]) -> tuple[int, int, int]:
    """Total the CPU-starvation runs at these cluster sizes.

    Returns the number of configurations, of runs that declared a live member dead, and of all runs.
    """
    pairs = [pair for (nodes, *_), pair in grid(simulation, arm).items() if nodes in sizes]
    return len(pairs), sum(bad for bad, _ in pairs), sum(runs for _, runs in pairs)


def _starved(simulation: record.Record) -> Iterator[Row]:
    cells, bad, runs = _sums(simulation, "default", STARVED_SIZES)
    bar = f"≤ {STARVED_BAD_RUNS_MAX} of {STARVED_RUNS:,} runs"
    held = bad <= STARVED_BAD_RUNS_MAX and runs == STARVED_RUNS
    at = f"N = 50 and 200, {cells} cells"
    if runs:
        yield Row("starved grid", at, bar, f"{bad} of {runs:,} runs with a false death", held)
    for nodes in (plan.STARVED_LARGE, plan.STARVED_LARGEST):
        cells, bad, runs = _sums(simulation, "default", (nodes,))
        if runs:
            shown = f"{bad} of {runs:,} runs with a false death"
            yield Row("starved grid", f"N = {nodes:,}, {cells} cells", "0 runs", shown, bad == 0)
    # Show plain SWIM's count without a target: it declares so few live members dead in this
    # experiment that a ratio to it would be meaningless.
    cells, bad, runs = _sums(simulation, "plain", (50,))
    if runs:
        shown = f"{bad} of {runs:,} runs with a false death"
        yield Row("… of plain SWIM", f"N = 50, {cells} cells", "", shown)


def _joining(simulation: record.Record) -> Iterator[Row]:
    for cell in select(simulation, "joins"):
        held = cell["results"]["members_present_everywhere"]
        shown = f"min {held['min']:g} in {cell['runs']} runs"
        yield Row("joins one by one, K = 1, T = 2 s", _at(cell), "17", shown, held["min"] == 17)
    for cell in select(simulation, "wave"):
        times = cell["results"]["seconds_to_all_see_all"]
        lost = cell["results"]["unfinished"]
        shown = f"p50 {times['p50']:.2f} s, max {times['max']:.2f} s, unfinished {lost}"
        yield Row("wave of joins", _at(cell), "≤ 3 s in all", shown, not lost and times["max"] <= 3)


def _memory(name: str, at: str, results: dict[str, Any]) -> Iterator[Row]:
    """Yield a row for the simulator's peak memory, unless the results predate that figure."""
    if (peak := results.get("memory_peak_bytes")) is not None:
        shown = f"{peak / 2**30:.2f} GiB"
        yield Row(name, at, "≤ 16 GiB", shown, peak <= MEMORY_BYTES_MAX)


def _partitions(simulation: record.Record) -> Iterator[Row]:
    for cell in select(simulation, "partition"):
        times = cell["results"]["seconds_to_agree"]
        lost = cell["results"]["unhealed"]
        bar = {1_000: 10, 10_000: 30}.get(cell["nodes"], 30)
        healed = f"max {times['max']:.1f} s" if times["count"] else "never"
        shown = f"{healed} in {cell['runs']} runs, unhealed {lost}"
        ok = not lost and times["max"] <= bar
        name = f"halves agree again after {cell['seconds']} s"
        yield Row(name, _at(cell), f"≤ {bar} s", shown, ok)
        yield from _memory("… simulator memory", _at(cell), cell["results"])
    for cell in select(simulation, "rapid"):
        removed = cell["results"]["healthy_members_removed"]["max"]
        name = f"1 % of members {cell['arm']}"
        yield Row(name, _at(cell), "no healthy one removed", f"{removed:g}", removed == 0)


def _load(simulation: record.Record) -> Iterator[Row]:
    for cell in select(simulation, "idle"):
        rate = cell["results"]["bytes_per_member_second"]
        shown = f"p50 {rate['p50']:.0f}, max {rate['max']:.0f} B/s"
        yield Row("idle UDP payload of a member", _at(cell), "≤ 150 B/s", shown, rate["max"] <= 150)
    for cell in select(simulation, "speed"):
        results = cell["results"]
        rate = results["node_seconds_per_processor_second"]
        shown = f"{rate:,.0f} node-s per CPU-s"
        yield Row("simulator speed", _at(cell), "≥ 80,000", shown, rate >= 80_000)
        yield from _memory("simulator memory", _at(cell), results)
    for cell in select(simulation, "storm"):
        shown = f"{cell['results']['histories_without_a_fault']} without a broken rule"
        yield Row("storms of all faults", f"N = {cell['nodes']}, {cell['runs']} seeds", "", shown)
    traces = set(simulation["traces"].values())
    shown = ", ".join(f"{build} {trace}" for build, trace in simulation["traces"].items())
    yield Row("trace of both builds", " ".join(plan.trace()[1:]), "equal", shown, len(traces) == 1)


# These times depend on the processor, so they have no target.
CODEC_TIMINGS = (
    "encode_ping",
    "encode",
    "validate",
    "seal",
    "open",
    "open_and_merge_known",
    "open_and_merge_new",
    "drop_bad_header",
    "drop_replay",
    "drop_forged_member",
    "drop_forged_stranger",
    "refuse_invented",
)


def _codec(simulation: record.Record) -> Iterator[Row]:
    for cell in select(simulation, "codec"):
        at = f"view of {cell['nodes']:,}"
        results = cell["results"]
        count = results["suspicions_in_a_datagram"]
        size = results["datagram_bytes"]
        yield Row("suspicions in a datagram", f"{size} B", "≥ 50", str(count), count >= 50)
        for name in CODEC_TIMINGS:
            nanos = results[name]
            shown = f"p50 {nanos['p50']:.0f}, p99 {nanos['p99']:.0f} ns"
            yield Row(name.replace("_", " "), at, "", shown)
        ms = results["ms_to_refuse_20000_members"]
        yield Row("refuse 20,000 invented members", at, "", f"{ms:.2f} ms")
        replies = results["replies_to_dropped"]
        yield Row("replies to what was dropped", at, "0", str(replies), replies == 0)
        timings = ", ".join(
            f"{name} {nanos:.1f}" for name, nanos in results["ns_per_rumour"].items()
        )
        yield Row("ns for one rumour", at, "", timings.replace("_", " "))


SECTIONS: tuple[Callable[[record.Record], Iterator[Row]], ...] = (
    _dissemination,
    _detection,
    _suspicions,
    _starved,
    _joining,
    _partitions,
    _load,
    _codec,
)


def rows(found: record.Record) -> list[Row]:
    """Return the rows of the experiments that a record holds."""
    return [row for section in SECTIONS for row in section(found)]


def table(found: record.Record) -> str:
    """Format a record as a Markdown table, followed by its missing experiments."""
    cells = [row.cells() for row in rows(found)]
    missing = [f"missing: {command}" for command in found["missing"]]
    return "\n".join([markdown.table(HEADERS, cells), *missing])
