"""`make figures RECORD=...`: write the records' figures into the documentation.

A record is a run's folder, or a comparison's JSON file. The text between two marks in README.md
and docs is replaced, and the charts are redrawn. A test compares that text with the record that the
first mark names. A record must be of a clean commit, and have enough blocks for a verdict. A table
whose check failed says so.
A default run may have at most 10 % disturbed windows. The runs in the folder extra beside it whose
names begin with second-processor or arm are compared with it.
A run of several rates or sizes, of gRPC alone, of an HTTP server, or whose name begins with memory,
replaces only its own section.
"""

from __future__ import annotations

import argparse
import re
import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from comparisons import commands
from comparisons.contenders import published, tables
from comparisons.membership import table as membership_table
from comparisons.sim import overview as sim_overview
from comparisons.zeebe import table as zeebe_table
from publish import (
    answers,
    break_even,
    connection_memory,
    curve,
    gossip,
    publishable,
    readme,
    results,
    second_processor,
)
from ztransport_bench import record as records
from ztransport_bench.host.errors import BenchError
from ztransport_bench.record import open_run
from ztransport_bench.report.text import comparison_sentences, conditions, handshake_notes
from ztransport_bench.result import Result, evaluate
from ztransport_bench.stats import size_groups, statistics
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import (
    CLUSTER_PUBLISH,
    CLUSTER_REPLICATED,
    Sweep,
    grpc_scene,
    main_sweep,
    sweep_of,
)
from ztransport_bench.verdict.decision import decide

if TYPE_CHECKING:
    from matplotlib.figure import Figure

__all__ = [
    "costs",
    "grpc",
    "grpc_chart",
    "main",
    "ratios",
    "section",
    "sections",
]

README = Path("README.md")
PAGE = Path("docs/benchmarks/results.md")
COMPARISONS = Path("docs/benchmarks/comparisons.md")
GRPC_CHART = PAGE.with_name("grpc.svg")
COSTS_CHART = PAGE.with_name("costs.svg")
CONTENDERS_CHART = PAGE.with_name("contenders.svg")
_LEAD_CHART = PAGE.with_name("lead.svg")
_LEAD_TITLE = "The path, throughput, median latency and CPU time of each setup"
_SIZES_CHART = PAGE.with_name("sizes.svg")
_SIZES_TITLE = "Server CPU time against the size of a message, as a share of plaintext's"
SWEEP_CHARTS = {
    PAGE.with_name("ladder-latency.svg"): "The p99 latency against the offered rate",
    PAGE.with_name("ladder-cores.svg"): "The server cores used against the offered rate",
}
COSTS_TITLE = "The CPU time and latency that TLS adds in the process and at proxies"
CONTENDERS_TITLE = "Rates of ztransport and other Python transports in four workloads"
_PARTS = {
    "http": published.http,
    "wakeups": published.wakeups,
    "tls_cost": published.tls_cost,
    "brokers": published.brokers,
    "disk": published.disk,
    "gateway": published.gateway,
    "blocking": published.blocking,
    "blocking_pubsub": published.blocking_pubsub,
    "blocking_streams": published.blocking_streams,
    "codec": published.codec,
    "handlers": published.handlers,
}
"""The further tables of the contenders' record, by the names of their marks."""


def section(record: Path, result: Result) -> str:
    """Build the results page's section for the main workload, with its marker comments."""
    chart = f"![{COSTS_TITLE}]({COSTS_CHART.name})"
    return _paragraphs("headline", record, [*results.headline(result), chart])


def costs(record: Path, result: Result) -> str:
    """Build the README's verdicts, chart link and caption, between their marker comments."""
    chart = f"![{_LEAD_TITLE}]({_LEAD_CHART})"
    return _paragraphs("costs", record, readme.costs(result, chart, PAGE))


def grpc(record: Path, summary: Summary) -> str:
    """Build the marked gRPC section of docs/benchmarks/results.md: a table and a chart link."""
    scene = grpc_scene(summary)
    if scene is None:
        return _marked("grpc", record, ["This record has no gRPC workload."])
    chart = f"![CPU time of a gRPC call for each place that can terminate TLS]({GRPC_CHART.name})"
    sweep = replace(sweep_of(summary, scene.workload), stated=None)
    decision = decide(summary, sweep=replace(sweep, rates=[]))
    answer = f"{answers.verdict(decision)} {comparison_sentences.of_grpc(scene)}"
    table = results.captioned_table(sweep, "call")
    return _of_own_run("grpc", record, summary, [answer, *table, chart])


def _of_own_run(name: str, record: Path, summary: Summary, paragraphs: Sequence[str]) -> str:
    """Build a section that has a run of its own, and ends with that run's origin."""
    manifest = summary.manifest
    processor = f"The run used one {conditions.processor(manifest['environment'])}."
    origin = " ".join([processor, results.origin(summary), *results.proxies(summary)])
    return _paragraphs(name, record, [*paragraphs, origin])


def grpc_chart(summary: Summary) -> str | None:
    """Draw the chart of the `grpc` section as SVG, legible on light and dark backgrounds."""
    from ztransport_bench.report.charts import plots

    scene = grpc_scene(summary)
    if scene is None:
        return None
    return _svg(plots.cpu_per_call(scene), "grpc", "CPU time of a gRPC call")


def _svg(figure: Figure, name: str, title: str) -> str:
    from ztransport_bench.report.charts import plots

    return plots.svg(figure, name, title).replace("currentColor", plots.INK)


def ratios(record: Path) -> str:
    """Build the ratio table of docs/benchmarks/comparisons.md, between its marker comments."""
    comparison = records.read(record)
    show = commands.for_make(f"python -m comparisons.contenders --show {record}")
    hint = f"`{show}` prints every cell, with latencies and CPU time."
    table = published.transports(tables.samples_of(comparison | {"cells_before": []}))
    parts = [table, f"{_origin_of_contenders(comparison)} {hint}"]
    return _paragraphs("ratios", record, parts)


def _origin_of_contenders(comparison: records.Record) -> str:
    return (
        f"Measured {readme.machine(comparison)}, in {comparison['rounds']} rounds of "
        f"{comparison['seconds']:g} s, against {', '.join(comparison['versions'])}."
    )


def _sections_of_contenders(record: Path, comparison: records.Record) -> list[tuple[Path, str]]:
    samples = tables.samples_of(comparison)
    chart = f"![{CONTENDERS_TITLE}]({CONTENDERS_CHART.name})"
    texts = [
        _paragraphs("contenders", record, [chart, readme.rates_without_polling(comparison)]),
        ratios(record),
        *(_paragraphs(name, record, [table(samples)]) for name, table in _PARTS.items()),
    ]
    speed = readme.speed(comparison, f"![{CONTENDERS_TITLE}]({CONTENDERS_CHART})", COMPARISONS)
    return [*((COMPARISONS, text) for text in texts), (README, _paragraphs("speed", record, speed))]


def sections(record: Path) -> list[tuple[Path, str]]:
    """Return (page, generated text) for each docs section that shows these stored results.

    Raises SystemExit if the results cannot be read or shown.
    """
    if record.suffix != ".json":
        record = _leading_record(record)
        return _sections_of_run(record, evaluate(open_run(record)))
    try:
        return _sections_of_comparison(record, records.read(record))
    except (OSError, ValueError) as error:
        raise SystemExit(f"cannot read {record}: {error}") from None
    except KeyError as error:
        text = f"{record} lacks {error}, which the pages show: measure with the default choices"
        raise SystemExit(text) from None


def _leading_record(record: Path) -> Path:
    """Another processor's run has no section of its own, and is published with the default run."""
    if not second_processor.is_other(record):
        return record
    if not record.is_dir():
        raise SystemExit(f"{record} is not a run's folder: check the path")
    return second_processor.main_record(record)


def _sections_of_comparison(record: Path, comparison: records.Record) -> list[tuple[Path, str]]:
    publishable.check_comparison(record, comparison)
    if "tables" in comparison:
        return [_stored_table(record, comparison, name) for name in comparison["tables"]]
    origin = f"Measured {readme.machine(comparison)}."
    match comparison["kind"]:
        case "contenders":
            return _sections_of_contenders(record, comparison)
        case "zeebe":
            publishable.check_zeebe(record, comparison)
            begin = f"<!-- {zeebe_table.MARK} begin -->"
            end = f"<!-- {zeebe_table.MARK} end -->"
            table = "\n".join([begin, zeebe_table.overview(comparison), end])
            return [(COMPARISONS, _paragraphs("zeebe", record, [table, origin]))]
        case "membership":
            parts = [membership_table.overview(comparison), origin]
            return [(COMPARISONS, _paragraphs("membership", record, parts))]
        case "gossip-sim":
            parts = [sim_overview.overview(comparison), origin]
            return [
                (COMPARISONS, _paragraphs("simulation", record, parts)),
                (PAGE, _paragraphs("gossip", record, gossip.paragraphs(comparison))),
            ]
    raise SystemExit(f"no page shows a record of the kind {comparison['kind']!r}")


def _stored_table(record: Path, comparison: records.Record, name: str) -> tuple[Path, str]:
    """Return the page with the mark `name`, and the record's table of that name with its origin.

    A record's "tables" maps the names of marks to Markdown tables, each followed by a caption.
    """
    build = comparison["environment"]["python_build"]
    command = commands.for_make(comparison["command"])
    origin = f"Measured {readme.machine(comparison)} ({build}). To measure again, run `{command}`."
    parts = [comparison["tables"][name], *_failed_checks(comparison, name), origin]
    for page in sorted(Path("docs").rglob("*.md")):
        if f"<!-- {name}: " in page.read_text(encoding="utf-8"):
            return page, _paragraphs(name, record, [" ".join(parts)])
    raise SystemExit(f"no page in docs has the mark '<!-- {name}: RECORD -->' to write behind")


def _failed_checks(comparison: records.Record, name: str) -> Iterator[str]:
    """Yield a sentence for each failed test behind the table `name`.

    A test that failed without reporting any table counts too, because its rows may be missing.
    """
    for test in comparison.get("tests", ()):
        findings = test["findings"]
        marks = {finding["figures"].get("mark") for finding in findings} - {None}
        if test["outcome"] != "failed" or (marks and name not in marks):
            continue
        title = test["test"].rpartition("::")[2]
        parameters = title.partition("[")[2].removesuffix("]")
        case = f" ({parameters})" if parameters else ""
        missed = [_missed(finding) for finding in findings if not finding["met"]]
        reason = "; ".join(missed) or f"`{title}`"
        yield f"**Check failed{case}:** {reason}."


def _missed(finding: Mapping[str, str]) -> str:
    if not finding["bound"]:
        return finding["what"]
    return f"{finding['what']} was {finding['measured']}, but must be {finding['bound']}"


def _sections_of_run(record: Path, result: Result) -> list[tuple[Path, str]]:
    summary = result.summary
    publishable.check_run(record, summary, _shown(summary))
    if connection_memory.is_memory(record):
        parts = connection_memory.paragraphs(record, summary)
        return [(PAGE, _of_own_run("memory", record, summary, parts))]
    if break_even.is_shown(result):
        in_guide = _of_own_run("break_even", record, summary, break_even.paragraphs(result))
        in_readme = _paragraphs("break_even", record, [break_even.headline(result)])
        return [(break_even.PAGE, in_guide), (README, in_readme)]
    if result.sizes:
        advice, *rest = curve.paragraphs(result)
        parts = [advice, f"![{_SIZES_TITLE}]({_SIZES_CHART.name})", *rest]
        return [(PAGE, _of_own_run("sizes", record, summary, parts))]
    if _is_rate_sweep(summary):
        from ztransport_bench.report.charts.plots import MARKS, STEPS

        images = [f"![{title}]({path.name})" for path, title in SWEEP_CHARTS.items()]
        marks = f"{MARKS} {STEPS}" if summary.steps else MARKS
        parts = [*results.rate_sweep(result), " ".join(images), marks]
        return [(PAGE, _of_own_run("ladder", record, summary, parts))]
    if _is_only_grpc(summary):
        return [(PAGE, grpc(record, summary))] if grpc_scene(summary) else []
    return _sections_of_default_run(record, result)


def _sections_of_default_run(record: Path, result: Result) -> list[tuple[Path, str]]:
    summary = result.summary
    publishable.check_quiet(record, summary)
    others = second_processor.other_runs(record)
    hint = f"`ztransport bench report {shlex.quote(str(record))} --verbose` prints every table."
    origin = [results.surroundings(summary), f"{results.origin(summary)} {hint}"]
    texts = [
        section(record, result),
        _paragraphs("origin", record, origin),
        _paragraphs("processors", record, second_processor.paragraphs(summary, others)),
    ]
    if grpc_scene(summary):
        texts.append(grpc(record, summary))
    for name, (workload, unit) in results.QUESTIONS.items():
        sweep = _published_sweep(summary, workload)
        paragraphs = results.question(sweep, unit)
        if sweep.closed:
            paragraphs += handshake_notes.key_exchange(summary.manifest, [sweep.closed])
        texts.append(_paragraphs(name, record, paragraphs))
    return [(README, costs(record, result)), *((PAGE, text) for text in texts)]


def _published_sweep(summary: Summary, workload: str) -> Sweep:
    """Leave out a throughput whose few windows give shares that do not repeat."""
    sweep = sweep_of(summary, workload)
    is_brief = workload in (CLUSTER_PUBLISH, CLUSTER_REPLICATED)
    return replace(sweep, closed=None) if is_brief and sweep.stated else sweep


def _shown(summary: Summary) -> list[Scene]:
    """List the results behind a run's tables. Of several rates, only the lowest must be valid."""
    if sizes := size_groups.sweeps_by_size(summary):
        return curve.scenes(sizes)
    main = main_sweep(summary)
    if _is_rate_sweep(summary):
        return [main.rates[0]] if main.rates else []
    scenes = [main.stated, main.closed]
    for workload, _ in results.QUESTIONS.values():
        sweep = _published_sweep(summary, workload)
        scenes += [sweep.stated, sweep.closed]
    scenes += [results.deep(summary), grpc_scene(summary)]
    return [scene for scene in scenes if scene]


def _is_rate_sweep(summary: Summary) -> bool:
    return len(summary.manifest["scenario"].get("rates_asked", ())) > 1


def _is_only_grpc(summary: Summary) -> bool:
    return main_sweep(summary).workload in (summary.manifest["scenario"].get("grpc") or ())


def _charts_of_run(result: Result) -> Iterator[tuple[Path, str]]:
    from ztransport_bench.report.charts import lead_chart, plots, size_charts

    if break_even.is_shown(result):
        yield break_even.CHART, _svg(break_even.figure(result), "break-even", break_even.TITLE)
        return
    summary = result.summary
    sweep = main_sweep(summary)
    if sizes := size_groups.sweeps_by_size(summary):
        if by_size := size_charts.chart(sizes, statistics.SERVER_CPU):
            yield _SIZES_CHART, _svg(by_size, "sizes", _SIZES_TITLE)
        return
    if _is_rate_sweep(summary):
        figures = plots.latency(sweep), plots.cores(sweep)
        for (path, title), figure in zip(SWEEP_CHARTS.items(), figures, strict=True):
            yield path, _svg(figure, path.stem, title)
        return
    if chart := grpc_chart(summary):
        yield GRPC_CHART, chart
    if _is_only_grpc(summary):
        return
    figure = plots.added(sweep) or plots.overview(summary) or plots.throughput(sweep)
    yield COSTS_CHART, _svg(figure, "costs", COSTS_TITLE)
    lead = lead_chart.chart(summary)
    if lead is None:
        raise SystemExit("the README's chart needs a cluster at one rate: measure with make bench")
    yield _LEAD_CHART, _svg(lead, "lead", _LEAD_TITLE)


def _paragraphs(name: str, record: Path, paragraphs: Sequence[str]) -> str:
    text = "\n\n".join(paragraph for paragraph in paragraphs if paragraph)
    return _marked(name, record, [text])


def _marked(name: str, record: Path, lines: list[str]) -> str:
    """Wrap lines in the two HTML comments that delimit a generated section of a page."""
    return "\n".join([f"<!-- {name}: {record} -->", *lines, f"<!-- end of {name} -->"])


def _write(page: Path, written: str) -> None:
    name = written.removeprefix("<!-- ").partition(":")[0]
    text = page.read_text(encoding="utf-8")
    pattern = f"<!-- {name}: .*?<!-- end of {name} -->"
    text, count = re.subn(pattern, lambda _: written, text, flags=re.DOTALL)
    if not count:
        raise SystemExit(f"{page} has no mark '<!-- {name}: RECORD -->' to write behind")
    page.write_text(text, encoding="utf-8")


def main(arguments: Sequence[str] | None = None) -> None:
    """Regenerate the documentation's sections and charts from records."""
    parser = argparse.ArgumentParser("python -m publish.update_docs", description=__doc__)
    parser.add_argument(
        "record", type=Path, nargs="+", help="a run's folder, or a comparison's JSON file"
    )
    try:
        for record in parser.parse_args(arguments).record:
            _publish(record)
    except BenchError as error:
        raise SystemExit(str(error)) from None


def _publish(record: Path) -> None:
    if record.suffix == ".json":
        _publish_comparison(record)
    else:
        _publish_run(_leading_record(record))
    sys.stdout.write(f"the pages show {record}\n")


def _publish_comparison(record: Path) -> None:
    for page, written in sections(record):
        _write(page, written)
    comparison = records.read(record)
    if comparison["kind"] == "contenders":
        from comparisons.contenders import figure

        figure.draw(comparison, CONTENDERS_CHART)


def _publish_run(record: Path) -> None:
    result = evaluate(open_run(record))
    # Both may refuse the run, so nothing is written before both are built.
    texts = _sections_of_run(record, result)
    charts = {} if connection_memory.is_memory(record) else dict(_charts_of_run(result))
    for page, written in texts:
        _write(page, written)
    for path, chart in charts.items():
        path.write_text(chart, encoding="utf-8")


if __name__ == "__main__":
    main()
