"""Builds the result tables that the terminal, the HTML report and the documentation share."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from ztransport_bench.report.format import cells, words
from ztransport_bench.report.format.words import UNKNOWN, Grid
from ztransport_bench.report.tables import added_costs
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Costs, Scene

__all__ = ["ROLE_TITLES", "costs", "grpc", "parts"]

ROLE_TITLES = {role: role.replace("_", " ") for role in st.ROLES}
PART_TITLES = {
    st.CRYPTO: "encryption",
    st.HOP: "proxy hop",
    st.PROXIED: "encryption at a proxy",
    st.HEADLINE: "proxy instead of process",
}
METRIC_TITLES = {
    st.THROUGHPUT: "messages/s",
    st.CPU: "CPU",
    st.SERVER_CPU: "server CPU",
    st.P99: "undisturbed p99",
}
OUTCOMES = ("rejected", "failed", "unfinished")

Column = tuple[str, Callable[[Costs], str]]
"""A column's heading, and the function that formats its cell from a variant's row of results."""
NO_CPU: Column = "CPU", lambda _: "unknown"
CORES: Column = "server cores", lambda row: _format_number(row.server_cores)
BYTES: Column = "MB/s", lambda row: _format_megabytes(row.bytes_per_second)
_FOLLOWERS: Column = "followers' part", lambda row: _format_number(row.followers_cpu_us)
_MEMORY: Column = "server MiB", lambda row: cells.mebibytes(row.server_memory_bytes)
_LIMIT: Column = "limited by", lambda row: row.limited_by or UNKNOWN


def grpc(scene: Scene) -> Grid:
    """Tabulate each gRPC variant's throughput and its server-side CPU time per call."""
    _, format_cpu_change = _change_column(scene, st.SERVER_CPU)
    columns: list[Column] = [
        ("calls/s", lambda row: words.supported(row.throughput)),
        _change_column(scene, st.THROUGHPUT),
        _LIMIT,
        _cpu_part_column("server µs", "broker"),
        _cpu_part_column("proxy µs", "server_proxy"),
        ("CPU of both vs plaintext", format_cpu_change),
        *_outcome_columns(scene),
    ]
    return _tabulate("variant", scene, [row.variant for row in scene.costs], columns)


def additions(scene: Scene) -> Grid:
    """Tabulate the microseconds that each variant adds to plaintext; empty if none can be told."""
    if scene.has_targets or len(scene.costs) < 2 or scene.obstacle(st.PLAIN):
        return Grid([], [])
    metrics = list(added_costs.TITLES) if scene.rate else [st.SERVER_CPU]
    rows = []
    for row in scene.costs:
        texts = [added_costs.cell(scene, row.variant, metric) for metric in metrics]
        rows.append([words.way(row.variant, scene.tls_owner), *texts])
    titles = [added_costs.TITLES[metric] for metric in metrics]
    return Grid(["µs added to plaintext (95 %)", *titles], rows)


def costs(scene: Scene) -> Grid:
    """Tabulate every figure of each variant, for one workload and load."""
    columns = _closed_loop_columns(scene) if scene.load == "closed" else _open_loop_columns()
    if scene.has_targets and scene.rate:
        columns += [_change_column(scene, st.P50), _change_column(scene, st.P99)]
    if scene.has_targets and not any(row.role_cpu_us for row in scene.costs):
        columns.append(NO_CPU)
    else:
        columns += _cpu_columns(scene)
    if any(row.server_memory_bytes for row in scene.costs):
        columns.append(_MEMORY)
    if any(row.sustained for row in scene.costs):
        columns.append(_sustained_column("p99", "p99_us"))
        columns.append(_sustained_column("server CPU", "server_cpu_us"))
    columns += _state_columns(scene)
    columns += map(_outcome_column, OUTCOMES)
    if any(row.statuses for row in scene.costs):
        columns.append(("statuses", lambda row: words.statuses(row.statuses, row.offered)))
    columns.append(("blocks", lambda row: f"{row.blocks_counted}/{row.blocks}"))
    return _tabulate(_first_heading(scene), scene, [row.variant for row in scene.costs], columns)


def parts(scene: Scene) -> Grid:
    """Tabulate the cost of encryption, of the extra hop through a proxy, and of both together."""
    metrics = [metric for metric in st.METRICS[scene.load] if metric != st.CPU]
    rows = []
    for kind, title in PART_TITLES.items():
        # Both kinds of load compare CPU time, so that metric lists the pairs of variants.
        for pair in scene.find(kind, st.CPU):
            over = words.way(pair.over, scene.tls_owner)
            name = f"{title}: {over} vs {words.way(pair.base, scene.tls_owner)}"
            changes = [scene.between(pair.over, pair.base, metric) for metric in metrics]
            rows.append([name, *map(words.change, changes)])
    titles = METRIC_TITLES | {st.THROUGHPUT: f"{scene.noun}/s"}
    return Grid(["part", *(titles.get(metric, metric) for metric in metrics)], rows)


def _first_heading(scene: Scene) -> str:
    return "target" if scene.has_targets else "variant"


def _tabulate(title: str, scene: Scene, variants: Sequence[str], columns: Sequence[Column]) -> Grid:
    """Build a table with a row for each of the `variants` that the scene has."""
    rows = []
    for variant in variants:
        if row := scene.of(variant):
            texts = [format_cell(row) for _, format_cell in columns]
            rows.append([words.way(row.variant, scene.tls_owner), *texts])
    return Grid([title, *(heading for heading, _ in columns)], rows)


def _closed_loop_columns(scene: Scene) -> list[Column]:
    return [(f"{scene.noun}/s", _format_rate), _change_column(scene, st.THROUGHPUT), _LIMIT, BYTES]


def _open_loop_columns() -> list[Column]:
    return [
        ("achieved/s", _format_rate),
        ("p50", lambda row: words.duration(row.response_us[0.5])),
        ("p90", lambda row: words.duration(row.response_us[0.9])),
        ("p99 (95 % interval)", lambda row: words.durations(row.p99_us)),
        ("p99.9", lambda row: words.duration(row.overall.p999_us if row.overall else None)),
        ("slowest", _format_slowest),
        ("generator's delay, p50", lambda row: words.duration(row.send_delay_us.get(0.5))),
        BYTES,
    ]


def _cpu_columns(scene: Scene) -> list[Column]:
    """Return the columns of the server's CPU time: in all, by role, and in cores."""
    columns: list[Column] = [
        (
            f"server CPU µs/{scene.noun.removesuffix('s')}",
            lambda row: words.estimate(row.server_cpu_us),
        ),
        _change_column(scene, st.SERVER_CPU),
    ]
    measured_roles = {role for row in scene.costs for role in row.role_cpu_us}
    columns += [_role_column(scene, role) for role in st.ROLES if role in measured_roles]
    if any(row.followers_cpu_us for row in scene.costs):
        columns.append(_FOLLOWERS)
    if not scene.has_targets:
        columns.append(CORES)
    return columns


def _sustained_column(title: str, field: str) -> Column:
    return f"sustained {title}", lambda row: words.duration(getattr(row.sustained, field, None))


def _format_slowest(row: Costs) -> str:
    """Format the slowest request of the short windows and the sustained load together."""
    tails = (row.overall, row.sustained)
    slowest_us = [tail.slowest_us for tail in tails if tail and tail.slowest_us]
    return words.duration(max(slowest_us, default=None))


def _state_columns(scene: Scene) -> list[Column]:
    """Return the column of states, if any variant was saturated or overloaded."""
    is_notable = scene.load == "open" and any(map(words.state, scene.costs))
    return [("state", words.state)] if is_notable else []


def _outcome_columns(scene: Scene) -> list[Column]:
    """Return a column for each of the `OUTCOMES` that any variant had."""
    outcomes = [name for name in OUTCOMES if any(getattr(row, name) for row in scene.costs)]
    return [_outcome_column(outcome) for outcome in outcomes]


def _outcome_column(outcome: str) -> Column:
    def format_cell(row: Costs) -> str:
        count = getattr(row, outcome)
        return f"{count:,} ({words.percent(count / max(count, row.offered))})" if count else "0"

    return outcome, format_cell


def _change_column(scene: Scene, metric: str) -> Column:
    """Return the column of a metric's change from the baseline."""

    def format_cell(row: Costs) -> str:
        if row.variant == scene.baseline:
            return ""
        return words.change(scene.between(row.variant, scene.baseline, metric))

    versus = f"vs {words.way(scene.baseline, scene.tls_owner)}"
    if metric == st.THROUGHPUT:
        return f"{versus} (95 %)", format_cell
    return f"{METRIC_TITLES.get(metric, metric)} {versus}", format_cell


def _role_column(scene: Scene, role: str) -> Column:
    title = scene.program if scene.program and role == "broker" else ROLE_TITLES[role]
    return title, lambda row: _format_number(row.role_cpu_us.get(role))


def _cpu_part_column(title: str, role: str) -> Column:
    """Return the column of a role's part of the server side's CPU time, as precise as the whole."""

    def format_cell(row: Costs) -> str:
        whole_us = row.server_cpu_us
        part_us = row.role_cpu_us.get(role)
        if not (whole_us and part_us):
            return UNKNOWN
        return words.supported(whole_us.scaled(part_us / whole_us.median))

    return title, format_cell


def _format_rate(row: Costs) -> str:
    return words.count(row.throughput.median if row.throughput else None)


def _format_megabytes(byte_count: float | None) -> str:
    return UNKNOWN if byte_count is None else words.count(byte_count / 1e6)


def _format_number(value: float | None) -> str:
    if value is None:
        return UNKNOWN
    decimals = 2 if value < 100 else 0
    return f"{value:,.{decimals}f}"
