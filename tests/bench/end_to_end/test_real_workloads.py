"""Mixed sizes, background work, and what sustained load shows about them."""

import json
from pathlib import Path

import pytest

import ztransport_bench
from tests.support.bench_budgets import DISTURBED, ONE_RATE, measured, summary_of, sustained
from tests.support.bench_results import in_full, result_of
from ztransport_bench.host.errors import HandlerError
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.plan.variants import VARIANTS
from ztransport_bench.report import answer, budget, export, json_document, provisional
from ztransport_bench.report.charts import plots
from ztransport_bench.report.verbose import details
from ztransport_bench.run import runner
from ztransport_bench.run.blocks import Cell, Place
from ztransport_bench.stats.sweep import main_sweep
from ztransport_bench.testbed import preflight
from ztransport_bench.testbed.hosts import Hosts
from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.session import Session
from ztransport_bench.verdict.decision import decide

SHORT = {"blocks": 1, "seconds": 0.2, "variant": "tls", "in_flight": 1, "rate": 200}
CODE = """
import asyncio, time

def first_is_large(number):
    return bytes(1_000_000 if number % 500 == 0 else 200)

def later_are_large(number):
    return bytes(1_000_000 if number > 4_000 and number % 2 else 200)

def handle(message):
    return b""

def fails_later(message, seen=[]):
    seen.append(1 / (10 - len(seen)))

async def leaks_and_pauses(node):
    kept = []

    def place(message):
        kept.append(b"x" * 50_000 if len(kept) < 2_000 else b"")
        time.sleep(0 if len(kept) % 400 else 0.3)

    async def work():
        while True:
            await asyncio.sleep(0.01)
            sum(range(300_000))

    node.handle("place", place)
    task = asyncio.create_task(work())
    yield
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(CODE)
    monkeypatch.chdir(tmp_path)


def test_the_first_bodies_do_not_decide_the_mean_size():
    work, _ = preflight.checked_bodies(profile_of(Settings(payload="mine:first_is_large")).custom)
    assert work.payload_bytes == pytest.approx(2_200, rel=0.15)


def test_a_window_ends_before_its_bodies_run_out():
    profile = profile_of(Settings(handler="mine:handle", payload="mine:later_are_large"))
    work, plain = Hosts.local().checked(profile).custom, VARIANTS["plain"]
    with Session([plain], {"broker"}, work=work) as session:
        session.begin(0)
        spec = Asked(plain, work, 100, 20, 0.05)
        stored = runner.build_window(
            Place(0, 0, Cell("plain", "custom", "open")), spec, "", session.measure(spec)
        ).stored
    assert stored["errors"] == {}
    assert stored["count"] == pytest.approx(100 * stored["seconds_asked"], rel=0.2)
    assert 250 < stored["count"] < 540  # 256 MiB


@pytest.mark.parametrize(("seconds", "rate"), [(4.9, None), (5, 1_000)])
def test_a_sustained_load_that_was_cut_very_short_confirms_no_budget(seconds, rate):
    cut = measured("tls", 5, 1_000, [1], seconds) | {"unbroken": True, "seconds_planned": 20}
    result = result_of(summary_of(ONE_RATE, cut))
    found = answer.of(result)
    assert (found.decision.sustained_rate, bool(found.decision.recommended)) == (rate, bool(rate))
    assert "was shortened from 20 s" in found.recommendation
    assert ("too short to confirm" in found.recommendation) == (rate is None)
    assert not result.main.evidence.to_sustain


def test_a_short_sustained_load_can_still_refute_a_budget():
    cut = measured("tls", 5, 1_000, [900], 1) | {"unbroken": True, "seconds_planned": 20}
    assert decide(summary_of(ONE_RATE, cut)).ruled_out["tls"].cause == "p99"


def test_a_message_that_was_never_sent_is_not_called_unanswered():
    summary = summary_of(ONE_RATE, sustained(1_000) | {"errors": {"Unsent": 7, "Unanswered": 2}})
    assert "left 2 unanswered and 7 unsent" in budget.recommendation(result_of(summary))


@pytest.mark.parametrize(("cpu_s", "share"), [(0.0056, 0.5), (0.001, 0)])
def test_every_output_names_background_work_but_not_an_idle_nodes_timers(cpu_s, share):
    between = {"between": {"seconds": 0.4, "cpu_s": cpu_s}}
    summary = summary_of(ONE_RATE, sustained(1_000), change=lambda window: window | between)
    for text in (
        str(answer.of(result_of(summary))),
        details(result_of(summary)),
        budget.advice(result_of(summary), 1_000, 5),
    ):
        assert ("Background work" in text) == bool(share)
    assert ("a message was 24 µs" in budget.recommendation(result_of(summary))) == bool(share)
    row, stored = (
        export.rows(result_of(summary))[1],
        json.loads(json.dumps(json_document.of(result_of(summary)))),
    )
    assert row["background_share"] == stored["background_share"] == pytest.approx(share)
    assert row["unbroken_server_cpu_us"] == 24


@pytest.mark.parametrize("pattern", ["connect", "publish", "request"])
def test_closing_a_windows_connections_and_streams_is_no_background_work(pattern):
    facts = {"between": {"seconds": 0.03, "cpu_s": 0.003}, "in_flight": 64}
    custom = {"pattern": pattern, "publishers": 64}
    summary = summary_of(ONE_RATE, change=lambda window: window | facts, custom=custom)
    assert bool(summary.background_share) == (pattern == "request")


def test_background_work_that_fills_a_core_may_be_piling_up():
    full = sustained(1_000) | {"cpu_us": {"broker": 950}}
    between = {"between": {"seconds": 1, "cpu_s": 1}}
    summary = summary_of(ONE_RATE, full, change=lambda window: window | between)
    assert "may be piling up" in budget.recommendation(result_of(summary))


def test_a_real_servers_background_work_pause_and_leak_are_recorded_and_drawn():
    given = SHORT | {"seconds": 2, "blocks": 2, "rate": [199, 200]}
    runs = ztransport_bench.measure(servicer="mine:leaks_and_pauses", method="place", **given)
    sustained = next(window for window in runs.run.windows if "unbroken" in window)
    first, _, last = seconds = sustained["per_second"]
    assert sum(second["count"] for second in seconds) == sustained["count"]
    assert max(second["slowest_us"] for second in seconds) > 290_000
    assert last["memory_bytes"] - first["memory_bytes"] > 5e6
    assert next(one for one in runs.run.windows if one["block"] == 1)["load"] == "open"
    page = (runs.run.path / "page.html").read_text()
    assert "Sustained load: TLS in the process at " in page
    assert "Background work" in page
    shown = provisional.text(runs.run)
    assert "Background work" in shown
    assert " 1 in flight " in shown


def test_tables_chart_and_advice_show_the_same_p99_and_set_the_sustained_one_apart():
    stalls = [measured("tls", block, 1_000, [3] * 20) | DISTURBED for block in range(6)]
    summary = summary_of(ONE_RATE, *stalls, sustained(1_000, 4))
    page, advice = in_full(result_of(summary)), budget.advice(result_of(summary), 1_000, 5)
    assert "3.0 ms (3.0 to 3.0)" in details(result_of(summary))
    assert " 1.0 ms  3.0 ms  3.0 ms " in advice
    curve = plots.percentiles(main_sweep(summary)).axes[0].lines[1]
    assert curve.get_ydata()[-1] == pytest.approx(3_000, rel=0.01)
    assert all("The sustained p99 was 4.0 ms" in text.replace("\n", " ") for text in (page, advice))
    assert export.rows(result_of(summary))[1]["p99_us"] == pytest.approx(3_000, rel=0.01)


def test_a_record_without_windows_does_not_block_the_fixed_handler():
    with pytest.raises(HandlerError):
        ztransport_bench.measure(handler="mine:fails_later", directory="run", **SHORT)
    assert Path("run/manifest.json").exists()
    runs = ztransport_bench.measure(handler="mine:handle", directory="run", **SHORT)
    assert runs.rows
    assert not runs.summary().background_share
