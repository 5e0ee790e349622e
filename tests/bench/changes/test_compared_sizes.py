"""`compare` judges every size that both runs have, names the others, and fails a new crash."""

import random
from pathlib import Path

import pytest

from tests.support.bench_results import compared
from tests.support.bench_runs import manifest, window
from ztransport_bench.record import Run
from ztransport_bench.report import page

SMALL = {"size": 128}


def run_of(*sizes, seed=0, **facts):
    """Make a run of these sizes. A message needs `cpu_us` and waits `wait_us` at the `rate`."""
    works = {f"custom-{one['size']}": one for one in sizes}
    made = manifest(["tls"], works, blocks=6) | {"complete": True, "begun_at": str(seed), **facts}
    made["scenario"]["titles"] = {name: f"{one['size']} B" for name, one in works.items()}
    made["scenario"]["sizes"] = {
        name: {
            "payload_bytes": one["size"],
            "payload_sha256": "file" in one and name,
            **({"payload_file": one["file"]} if one.get("file") else {}),
        }
        for name, one in works.items()
    }
    noise, windows = random.Random(seed), []
    for block in range(6):
        for name, one in works.items():
            cpu_us = one.get("cpu_us", 100) * noise.uniform(0.99, 1.01)
            us = cpu_us + one.get("wait_us", 0)
            for rate in (one.get("rate", 400), None):
                own = {"load": "open" if rate else "closed", "count": rate or round(1e6 / us)}
                own |= {"costs": {"broker": cpu_us}, "latencies_ns": [round(1e3 * us)] * 200}
                found = window("tls", block, workload=name, **own)
                windows.append(found | {"generation": block, "rate_asked": rate})
    return Run(Path("made"), made, windows)


def sizes_compared(before, after, metric="cpu", threshold=10):
    return compared(run_of(*before), run_of(*after, seed=1), threshold, [metric])


def regressions(found):
    return [(one.title, one.metric) for one in found.regressions]


@pytest.mark.parametrize("others", [[], [SMALL]])
@pytest.mark.parametrize(
    ("metric", "change", "judged"),
    [
        ("cpu", {"cpu_us": 5_000}, "cpu"),
        ("p50", {"wait_us": 5_000}, "throughput"),
        ("p99", {"wait_us": 5_000}, "throughput"),
        ("cpu", {"wait_us": 5_000}, None),
        ("cpu", {}, None),
        ("p50", {}, None),
    ],
)
def test_a_size_at_another_rate_is_judged_by_its_closed_loop(metric, change, judged, others):
    large = {"size": 4_096}
    found = sizes_compared([*others, large], [*others, large | change | {"rate": 100}], metric, 300)
    assert regressions(found) == ([("4096 B, closed loop", judged)] if judged else [])
    assert not found.faults
    assert "The rates differ for 4 KiB (400/s in A, 100/s in B)" in found.verdict


@pytest.mark.parametrize(("cpu_us", "count"), [(5_000, 1), (300, 0)])
def test_a_noisy_reference_hides_no_rise_that_drift_cannot_explain(cpu_us, count):
    large = {"size": 4_096}
    runs = run_of(large), run_of(large | {"cpu_us": cpu_us, "rate": 100}, seed=1)
    for run in runs:
        run.manifest["scenario"]["reference"] = {"window": 1}
        for block in range(6):
            own = {"load": "closed", "costs": {"broker": 1e5 ** (block % 2)}}
            one = window("reference", block, workload="custom-4096", **own)
            run.windows.append(one | {"generation": block})
    assert len(compared(*runs, 10, ["cpu"]).regressions) == count


@pytest.mark.parametrize(("file", "grown"), [("order.json", 9_000), (None, 1_010)])
def test_an_edited_payload_file_is_compared_with_its_earlier_self(file, grown):
    before = [SMALL, {"size": 1_000, "file": file}]
    after = [SMALL, {"size": grown, "file": "order.json", "cpu_us": 200}]
    found = sizes_compared(before, after)
    assert regressions(found) == [
        (f"1000 B at 400 messages/s / {grown} B at 400 messages/s", "cpu")
    ]
    assert "Not judged" not in found.verdict


def test_a_files_name_outranks_its_length():
    before = [{"size": 100, "file": "a"}, {"size": 200, "file": "b", "cpu_us": 300}]
    after = [{"size": 200, "file": "a"}, {"size": 100, "file": "b", "cpu_us": 300}]
    assert not sizes_compared(before, after).regressions


def test_a_size_that_one_run_lacks_is_named_and_prevents_a_pass():
    found = sizes_compared(
        [SMALL, {"size": 900, "file": "a"}], [SMALL, {"size": 1_024, "file": "b"}]
    )
    assert (found.regressions, found.faults) == ([], [])
    assert found.result == "inconclusive"
    assert "Not judged: a (900 B), which only A has. Not judged: b (1 KiB), which" in found.verdict


OWN = {"variant": "tls", "is_before": False, "is_users": True, "cause": "broker was killed"}
PROXY = OWN | {"variant": "proxy-tls:nginx", "is_users": False}


@pytest.mark.parametrize(
    ("before", "after", "fails"),
    [
        ([], [OWN], True),
        ([PROXY], [OWN], True),
        ([OWN], [], False),
        ([OWN | {"variant": "plain"}], [OWN], False),
        ([], [OWN | {"is_before": True}], False),
        ([], [PROXY], False),  # A lacks that variant.
    ],
)
def test_only_a_new_crash_fails(before, after, fails):
    found = compared(run_of(SMALL, crashes=before), run_of(SMALL, seed=1, crashes=after))
    assert found.faults == ["TLS in the process crashed"] * fails


@pytest.mark.slow
def test_the_page_draws_all_sizes_of_both_runs(tmp_path):
    found = sizes_compared([SMALL, {"size": 4_096}], [SMALL, {"size": 4_096, "cpu_us": 900}])
    text = page.build_comparison(tmp_path / "both.html", found).read_text()
    assert text.count("<svg") == 6
    assert "Server CPU time per message against size, B" in text
