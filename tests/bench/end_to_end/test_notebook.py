"""The notebook opens the latest run, draws its charts, and recommends a variant for a budget."""

import re
import shutil
import textwrap
from pathlib import Path

import nbformat
import pytest
from nbclient import NotebookClient

from scripts import store_notebook
from tests.support.bench_results import result_of
from tests.support.bench_runs import WORKLOADS, swept, window
from ztransport import sync
from ztransport_bench import answer, charts, latest, load, measure, results
from ztransport_bench.record import RunDirectory
from ztransport_bench.report.budget import advice as advice_for
from ztransport_bench.report.charts import lead_chart
from ztransport_bench.stats.sweep import main_sweep

NOTEBOOK = Path(__file__).parents[3] / "notebooks" / "tls_or_proxy.ipynb"


def tables_of(advice):
    return advice.split("\n\n", 1)[1]


def test_the_notebook_summarises_the_latest_run_and_recommends_a_variant_for_a_latency_budget(
    tmp_path,
):
    oldest = NOTEBOOK.parents[1] / "tests/compat/record-0.1.0.dev0"
    shutil.copytree(oldest, tmp_path / "results/old")
    newest = swept(tmp_path / "results/new")
    (tmp_path / "notebooks").mkdir()
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    (budget,) = (cell for cell in notebook.cells if cell.source.startswith("messages_per_second"))
    budget.source = "messages_per_second = 15_000\np99_budget_ms = 0.3"
    notebook.cells[-1].source = notebook.cells[-1].source.replace("= None", '= "../results/old"')
    place = {"metadata": {"path": str(tmp_path / "notebooks")}}
    NotebookClient(notebook, kernel_name="python3", timeout=300, resources=place).execute()
    outputs = [one for cell in notebook.cells for one in cell.get("outputs", [])]
    text = "".join(one.get("text", "") for one in outputs)
    assert str(answer(load(newest))) in text
    assert "B: ../results/old" in text
    assert "at 15,000 messages/s" in text
    assert "was within 300 µs in windows of" in " ".join(text.split())
    assert sum("image/png" in one.get("data", {}) for one in outputs) == len(charts(load(newest)))
    assert any("<table" in one.get("data", {}).get("text/html", "") for one in outputs)


@pytest.fixture(scope="module")
def published():
    return store_notebook.executed(store_notebook.published_record())


def words_shown(cell):
    """List a cell's output without what depends on the versions of matplotlib and pandas."""
    text = ""
    for output in cell.get("outputs", []):
        data = output.get("data", {})
        text += output.get("text", "")
        text += re.sub(r"(?s)<style.*?</style>|<.*?>", " ", data.get("text/html", ""))
        text += " picture " if "image/png" in data else ""
    return [word for word in text.split() if word not in ("NaN", "None")]


def test_the_stored_outputs_are_those_of_the_published_record(published):
    stored = nbformat.read(NOTEBOOK, as_version=4)
    remedy = "run python -m scripts.store_notebook"
    assert [*map(words_shown, stored.cells)] == [*map(words_shown, published.cells)], remedy
    key = store_notebook.CHART_DIGESTS
    assert stored.metadata[key] == published.metadata[key], remedy


def test_the_stored_notebook_leads_with_the_chart_is_small_and_names_no_absolute_path():
    stored = nbformat.read(NOTEBOOK, as_version=4)
    nbformat.validate(stored)
    shown = [word for cell in stored.cells for word in words_shown(cell)]
    assert " ".join(shown).startswith(f"{lead_chart.CAPTION} picture")
    assert [word for word in shown if re.match(r"\W?/\w+/", word)] == []
    assert NOTEBOOK.stat().st_size < 300_000


def test_the_notebook_answers_for_the_published_default_run_without_edits(published):
    notebook = published
    (advice,) = (cell for cell in notebook.cells if ".advice(" in cell.source)
    summary = load(store_notebook.published_record()).summary()
    expected = advice_for(result_of(summary), main_sweep(summary).stated.rate, 10)
    assert "".join(one["text"] for one in advice.outputs) == f"{tables_of(expected)}\n"
    shown = str([cell.get("outputs") for cell in notebook.cells])
    assert shown.count("If every hop must be encrypted") == 1
    assert "<th>proxy-tls:nginx</th>" in shown
    assert "This is the project's record" in shown.replace("\\'", "'")
    assert "on this machine" not in shown
    prose = [cell.source for cell in notebook.cells if cell.cell_type == "markdown"]
    assert "Sustained load" not in f"{prose} {shown}"


def test_the_notebook_uses_the_runs_rate_and_budget_and_draws_its_sustained_load(tmp_path):
    path = swept(tmp_path / "results/new", asked=[20_000], p99_budget_s=0.1)
    second = {"count": 9, "p50_us": 1, "p99_us": 2, "slowest_us": 3, "memory_bytes": None}
    sustained = window("tls", 5, workload=WORKLOADS[1], latencies_ns=[1_000])
    facts = {"rate_asked": 20_000, "unbroken": True, "per_second": [second] * 2}
    RunDirectory.resume(path).append(sustained | facts)
    (tmp_path / "notebooks").mkdir()
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    place = {"metadata": {"path": str(tmp_path / "notebooks")}}
    NotebookClient(notebook, kernel_name="python3", timeout=300, resources=place).execute()
    outputs = [one for cell in notebook.cells for one in cell.get("outputs", [])]
    text = "".join(one.get("text", "") for one in outputs)
    assert tables_of(advice_for(load(path)._result, 20_000, 100)) in text
    assert sum("image/png" in one.get("data", {}) for one in outputs) == len(charts(load(path)))
    assert "Sustained load: TLS in the process at 20,000/s" in text


@pytest.mark.sample("target")
@pytest.mark.parametrize("kind", ["grpc", "target"])
def test_the_notebook_draws_its_charts_for_grpc_and_external_server_runs(kind, tmp_path):
    short = {"blocks": 1, "seconds": 0.2, "rate": 200, "directory": tmp_path / "results/new"}
    with sync.open_node("127.0.0.1:0", cluster="shop", node_id="server", tls=None) as node:
        node.handle("echo", lambda message: message.payload)
        own = {
            "grpc": {"pattern": "grpc", "variant": "plain,tls", "in_flight": 4, "rate": [200, 400]},
            "target": {"target": f"shop=zt://{node.address}?cluster=shop"},
        }
        runs = measure(**short | own[kind])
    (tmp_path / "notebooks").mkdir()
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    place = {"metadata": {"path": str(tmp_path / "notebooks")}}
    NotebookClient(notebook, kernel_name="python3", timeout=300, resources=place).execute()
    outputs = [one for cell in notebook.cells for one in cell.get("outputs", [])]
    assert str(answer(runs)) in "".join(one.get("text", "") for one in outputs)
    assert sum("image/png" in one.get("data", {}) for one in outputs) == len(charts(runs)) > 0


def test_the_notebook_opens_the_run_that_a_cell_has_measured_and_notices_its_copy(tmp_path):
    (tmp_path / "bench").symlink_to(NOTEBOOK.parents[1] / "bench")
    swept(tmp_path / "results/earlier", {"plain": 4.0, "tls": 5.0}, rates=[20_000])
    (tmp_path / "notebooks").mkdir()
    notebook = nbformat.read(NOTEBOOK, as_version=4)
    notebook.cells[-1].source = notebook.cells[-1].source.replace("= None", '= "../copy"')
    cell = """
        import functools, shutil
        import ztransport_bench

        @functools.cache
        def price(item):
            return len(item)

        def handle(message):
            return b"%d" % price("tea")

        short = {"variant": "tls", "in_flight": 2, "blocks": 1, "seconds": 0.2}
        own = ztransport_bench.measure(handler=handle, rate=[200, 400], label="mine", **short)
        shutil.copytree(own.run.path, "../copy")
    """
    notebook.cells.insert(0, nbformat.v4.new_code_cell(textwrap.dedent(cell)))
    place = {"metadata": {"path": str(tmp_path / "notebooks")}}
    NotebookClient(notebook, kernel_name="python3", timeout=300, resources=place).execute()
    outputs = [one for cell in notebook.cells for one in cell.get("outputs", [])]
    text = "".join(one.get("text", "") for one in outputs)
    runs = load(latest(tmp_path / "notebooks/results"))
    row = results(runs)[0]
    name, day = runs.run.path.name, row["begun_at"][:10]
    assert f"Record results/{name}, measured {day} on {row['processor']}.\n\nmine: " in text
    assert "A and B are the same record" in text
    assert "warning" not in text
