"""A command whose cost still changes while it is measured gets no verdict on that cost."""

import itertools
import random
from pathlib import Path

import pytest

from tests.support.bench_runs import manifest, window
from ztransport_bench.record import Run
from ztransport_bench.report import answer
from ztransport_bench.result import evaluate

NGINX = "proxy-tls:nginx"
CPU_US = {"plain": 100, "tls": 200, NGINX: 150}
ROUNDS = 4
LEVEL = {"requests": 0, "is_settled": True}
WARM_UPS = dict.fromkeys(CPU_US, LEVEL)


def result_of(factor=lambda *_: 1, seed=0, between_s=0, **scenario):
    """`factor` scales a variant's CPU time in a round of each block, which has new processes."""
    noise = random.Random(seed)
    windows = []
    for block, number, name in itertools.product(range(6), range(ROUNDS), CPU_US):
        us = CPU_US[name] * factor(name, number) * noise.lognormvariate(0, 0.1)
        facts = {"round": number, "generation": block, "rate_asked": 500}
        facts |= {"seconds": 0.2, "seconds_asked": 0.2}
        facts["between"] = {"seconds": 0.4, "cpu_s": between_s if name == "tls" else 0}
        line = window(name, block, workload="custom", count=100, costs={"broker": us})
        windows.append(line | facts)
    made = manifest(CPU_US, ["custom"], blocks=6) | {"complete": True}
    custom = {"commands": 2, "handler": {"name": "tomcat"}}
    made["scenario"] |= {"rates_asked": [500], "custom": custom, **scenario}
    return evaluate(Run(Path("made"), made, windows))


def falling(name, number):
    return 1.5 * 0.8**number if name == "tls" else 1


@pytest.mark.parametrize(
    "given",
    [
        {"warm_ups": WARM_UPS | {"tls": {"requests": 9_000, "is_settled": False}}},
        {
            "warm_ups": WARM_UPS | {"tls": {"requests": 9_000, "is_settled": True}},
            "between_s": 0.02,
        },
        {"warm_ups": WARM_UPS, "factor": falling},
    ],
)
def test_a_drifting_variant_neither_wins_nor_loses(given):
    result = result_of(**given)
    assert set(result.main.recommended) == {"tls", NGINX}
    text = " ".join(str(answer.of(result)).split())
    assert "cannot tell which needs less server CPU time" in text
    assert "the CPU time had not settled, so tomcat may have been measured cold" in text


def test_a_compiler_that_shows_only_after_full_load_leaves_no_verdict():
    run = result_of(warm_ups=WARM_UPS | {"tls": {"requests": 9_000, "is_settled": True}}).run
    closed = {"load": "closed", "rate_asked": None, "between": {"seconds": 0.4, "cpu_s": 0.1}}
    windows = [*run.windows, *(line | closed for line in run.windows)]
    assert set(evaluate(Run(run.path, run.manifest, windows)).main.recommended) == {"tls", NGINX}


@pytest.mark.parametrize("seed", range(5))
def test_noise_and_a_drift_that_all_variants_share_leave_the_verdict(seed):
    result = result_of(lambda _, number: 0.8**number, seed, warm_ups=WARM_UPS)
    assert result.main.recommended == (NGINX,)


def test_the_background_work_of_a_server_that_starts_warm_leaves_the_verdict():
    assert result_of(between_s=0.02, warm_ups=WARM_UPS).main.recommended == (NGINX,)


def test_a_record_of_an_earlier_release_keeps_its_verdict_and_its_note():
    settling = {"requests": 9_000, "is_settled": False}
    result = result_of(falling, settling=settling)
    assert result.main.recommended == (NGINX,)
    assert "tomcat may have been measured cold" in " ".join(str(answer.of(result)).split())
