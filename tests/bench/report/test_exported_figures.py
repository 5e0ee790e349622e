"""One name has one value: on the page, in CSV, in JSON and in a DataFrame, for every record."""

import csv
import json
import re

import pytest

from tests.support.tree import ROOT
from ztransport_bench import answer, load, results
from ztransport_bench.report import export, json_document
from ztransport_bench.report.format import cells, words
from ztransport_bench.report.tables import summary_tables, variant_tables
from ztransport_bench.report.text import capacity_text
from ztransport_bench.stats import statistics
from ztransport_bench.stats.sweep import main_sweep

RECORDS = sorted(path.parent for path in ROOT.glob("tests/compat/**/manifest.json"))
PUBLISHED = sorted(path.parent for path in ROOT.glob("bench/records/**/manifest.json"))
DASH = "\N{EN DASH}"
CSV_COLUMNS = {
    statistics.THROUGHPUT: "messages_per_second",
    statistics.P50: "p50_us",
    statistics.P90: "p90_us",
    statistics.P99: "p99_us",
    statistics.SERVER_CPU: "server_cpu_us_per_message",
}
P99 = "p99 (95 % interval)"
IN_TABLE = {
    "messages_per_second": ("messages/s", "requests/s", "achieved/s"),
    "bytes_per_second": ("MB/s",),
    "p50_us": ("p50",),
    "p90_us": ("p90",),
    "p99_us": (P99,),
    "send_delay_p50_us": ("generator's delay, p50",),
    "server_cpu_us_per_message": ("server CPU µs/message", "server CPU µs/request"),
    "server_process_us_per_message": ("broker", "uvicorn"),
    "client_cpu_us_per_message": ("generator",),
    "followers_us_per_message": ("followers' part",),
    "server_cores": ("server cores",),
    "server_memory_bytes": ("server MiB",),
    "unbroken_p99_us": ("sustained p99",),
    "unbroken_server_cpu_us": ("sustained server CPU",),
    "rejected": ("rejected",),
    "failed": ("failed",),
    "unfinished": ("unfinished",),
    "blocks": ("blocks",),
}
"""The exported figures that begin a cell in a load's table on the page, with its headings."""
SCALES = {"MB/s": 1e6, "server MiB": 2**20}
CHECKED_APART = r"p99_(low|high)_us|overall_p99_us|(added|capacity|throughput_ratio)(_.*)?"
IN_NO_TABLE = {
    *("label", "workload", "title", "variant", "load", "offered_rate", "in_flight", "side"),
    "server",
    *("begun_at", "processor", "commit", "payload_bytes", "verdict", "finding", "limited_by"),
    *("overloaded", "server_saturated", "generator_saturated", "rough", "state", "statuses"),
    *("cores", "cpu_us_per_message", "offered", "background_share", "sustained_rate"),
    *("unbroken_seconds", "unbroken_slowest_us"),
    "new_connection_cpu_us",
    *(f"break_even_{key}" for key in ("new", "kept", "requests", "low", "high")),
}
"""The columns that describe a row, or whose figures reports have in no table of a load."""
IN_JSON = {
    "messages_per_second": "throughput.median",
    **{f"{name}_us": f"{name}_us.median" for name in ("p50", "p90", "p99", "added_p50")},
    **{f"p99_{end}_us": f"p99_us.{end}" for end in ("low", "high")},
    **{f"added_p50_{end}_us": f"added_p50_us.{end}" for end in ("low", "high")},
    **{f"added_server_cpu_{end}_us": f"added_server_cpu_us.{end}" for end in ("low", "high")},
    "added_server_cpu_us": "added_server_cpu_us.median",
    "cpu_us_per_message": "cpu_us.median",
    "server_cpu_us_per_message": "server_cpu_us.median",
    "server_process_us_per_message": "role_cpu_us.broker",
    "client_cpu_us_per_message": "role_cpu_us.generator",
    "followers_us_per_message": "followers_cpu_us",
    "overall_p99_us": "overall.p99_us",
    **{f"unbroken_{name}": f"unbroken.{name}" for name in ("seconds", "p99_us", "slowest_us")},
    "unbroken_server_cpu_us": "unbroken.server_cpu_us",
    **{name: name for name in ("cores", "server_cores", "bytes_per_second", "in_flight")},
    **{name: name for name in ("offered", "rejected", "failed", "unfinished")},
    "server_memory_bytes": "server_memory_bytes",
    "blocks": "blocks_counted",
}
"""The figures of the CSV file, with their places in an item of `costs` in JSON."""


@pytest.fixture(
    scope="module",
    params=[*RECORDS, *(pytest.param(path, marks=pytest.mark.slow) for path in PUBLISHED)],
    ids=lambda path: f"{path.parent.name}/{path.name}",
)
def runs(request):
    return load(request.param)


def numbers_in(text, scale=1):
    """Return a cell's numbers, times in µs, each with the error that its rounding allows."""
    unit = re.search(r"\d (µs|ms|s)\b", text)
    scale *= {"µs": 1, "ms": 1e3, "s": 1e6}[unit[1]] if unit else 1
    numbers = []
    for digits in re.findall(r"[-+]?\d[\d,]*(?:\.\d+)?", text):
        last_place = 10.0 ** -len(digits.partition(".")[2])
        value = scale * float(digits.replace(",", ""))
        numbers.append(pytest.approx(value, rel=0.006, abs=0.56 * last_place * scale))
    return numbers


def shown_rows(runs, table):
    """Yield each exported row with its cells in one of the page's tables, by heading."""
    rows = {(row["workload"], row["offered_rate"], row["variant"]): row for row in results(runs)}
    for scene in runs.summary().scenes:
        headers, lines = table(scene)
        for costs, line in zip(scene.costs, lines, strict=False):
            row = rows[scene.workload, scene.rate, costs.variant]
            yield row, dict(zip(headers, line, strict=True))


def test_no_exported_column_escapes_these_tests():
    others = {name for name in export.COLUMNS if not re.fullmatch(CHECKED_APART, name)}
    assert others == IN_TABLE.keys() | IN_NO_TABLE


def test_each_figure_of_a_loads_table_is_exported_and_none_that_the_table_withholds(runs):
    for row, shown in shown_rows(runs, variant_tables.costs):
        for name, headings in IN_TABLE.items():
            for heading in shown.keys() & set(headings):
                figure, *_ = numbers_in(shown[heading], SCALES.get(heading, 1)) or [None]
                assert row[name] == figure, (name, row)
        if P99 in shown:
            bounds = numbers_in(shown[P99])[1:] or [None, None]
            assert [row["p99_low_us"], row["p99_high_us"]] == bounds
            assert row["p99_us"] in (None, row["overall_p99_us"])


def figure_at(costs, path):
    for key in path.split("."):
        costs = (costs or {}).get(key)
    return costs


@pytest.mark.slow
def test_page_csv_json_and_data_frame_have_the_same_figures(runs, tmp_path):
    import pandas as pd

    export.write_csv(tmp_path / "figures.csv", runs._result)
    with (tmp_path / "figures.csv").open(encoding="utf-8", newline="") as file:
        in_csv = list(csv.DictReader(file))
    frame = pd.DataFrame(results(runs))
    document = json.loads(json.dumps(json_document.of(runs._result), allow_nan=False))
    in_json = {
        (scene["workload"], scene["rate"], costs["variant"]): costs
        for scene in document["scenes"]
        for costs in scene["costs"]
    }
    assert len(in_csv) == len(frame) == len(in_json)
    for line, row, (_, series) in zip(in_csv, results(runs), frame.iterrows(), strict=True):
        costs = in_json[row["workload"], row["offered_rate"], row["variant"]]
        assert (line["server"] or None) == row["server"] == document["server"]
        assert line["state"] == series["state"] == costs["state"]
        for name, path in IN_JSON.items():
            figure = figure_at(costs, path)
            if line[name]:
                assert float(line[name]) == pytest.approx(series[name], abs=1e-4), name
            else:
                assert pd.isna(series[name]), name
            if line[name] and figure is not None:
                assert series[name] == pytest.approx(figure), name
        if row["offered_rate"]:
            assert (figure_at(costs, "p99_us.median") is None) == (row["p99_us"] is None)

    for row, shown in shown_rows(runs, variant_tables.costs):
        costs = in_json[row["workload"], row["offered_rate"], row["variant"]]
        for name in IN_TABLE.keys() & IN_JSON.keys():
            for heading in shown.keys() & set(IN_TABLE[name]):
                on_page, *_ = numbers_in(shown[heading], SCALES.get(heading, 1)) or [None]
                assert figure_at(costs, IN_JSON[name]) == on_page, (name, row)


def test_the_exported_changes_from_the_baseline_are_the_pages(runs):
    for row, shown in shown_rows(runs, variant_tables.costs):
        for text in (shown[heading] for heading in shown if heading.endswith(" (95 %)")):
            if bounds := re.search(r"\((\S+) to (\S+) %\)", text):
                exported = [100 * (row[f"throughput_ratio_{end}"] - 1) for end in ("low", "high")]
                assert exported == pytest.approx([float(end) for end in bounds.groups()], abs=1)
            if text.startswith(("+", "-")) and text != words.UNKNOWN:
                assert 100 * (row["throughput_ratio"] - 1) == numbers_in(text)[0]
    for row, shown in shown_rows(runs, variant_tables.additions):
        for name, heading in (("server_cpu", "server CPU time"), ("p50", "median latency")):
            if " ±" in shown.get(heading, ""):
                added, reach = (number.expected for number in numbers_in(shown[heading]))
                assert abs(row[f"added_{name}_us"] - added) <= reach / 2
                assert row[f"added_{name}_high_us"] - row[f"added_{name}_low_us"] <= 2 * reach


def test_the_exported_capacities_are_the_pages(runs):
    judged = runs._result.main
    for row in results(runs):
        if capacity := judged.capacity.get(row["variant"]):
            rate, share = capacity_text.cells(capacity)
            assert [row["capacity_rate"]] == (numbers_in(rate) or [None])
            shares = [row[f"capacity_share{end}"] for end in ("", "_low", "_high")]
            shown = numbers_in(share, 0.01)
            assert shares[: len(shown)] == shown


def test_no_cell_of_a_stored_record_contradicts_the_csv_file_or_the_advice(runs):
    summary = runs.summary()
    rows = {(row["workload"], row["offered_rate"], row["variant"]): row for row in results(runs)}
    sweep = main_sweep(summary)
    for scene, metric, _ in summary_tables.columns_of(
        sweep, [sweep.closed] if sweep.closed else []
    ):
        for costs in scene.costs:
            cell = cells.cell_of(scene, costs.variant, metric)
            if cell.interval:
                unit = cells.unit_of([cell], metric)
                bounds = cells.text(cell, unit).split()[0].replace(",", "").split(DASH)
                low, high = (float(bound) * (1e3 if unit == "ms" else 1) for bound in bounds)
                stored = rows[scene.workload, scene.rate, costs.variant][CSV_COLUMNS[metric]]
                assert low <= stored <= high
            elif cell.figure:
                unit = cells.unit_of([cell], metric)
                shown = float(cells.text(cell, unit).split()[0].replace(",", ""))
                stored = rows[scene.workload, scene.rate, costs.variant][CSV_COLUMNS[metric]]
                assert shown * (1e3 if unit == "ms" else 1) == pytest.approx(stored, rel=0.01)

    found = answer(runs)
    advice = re.search(r"It adds (\d+) % ±", found.recommendation)
    if advice and not summary.scenario.sizes:
        chosen, plain = (
            cells.cell_of(sweep.stated, variant, statistics.SERVER_CPU).figure
            for variant in (found.decision.recommended[0], "plain")
        )
        assert 100 * (chosen / plain - 1) == pytest.approx(int(advice[1]), abs=1)
