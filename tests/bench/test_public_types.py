"""The types that `ztransport_bench` exports."""

import dataclasses
import pickle
import subprocess
import sys
import typing
from pathlib import Path

import pytest

import ztransport_bench as bench

RECORD = Path(__file__).parents[1] / "compat/stored-0.14.0/record"
TYPES = ["Answer", "Capacity", "Decision", "Reason", "Runs"]


@pytest.mark.parametrize("name", TYPES)
def test_a_type_reports_the_package_as_its_module_and_keeps_its_hints(name):
    cls = getattr(bench, name)
    assert (cls.__module__, name in dir(bench)) == ("ztransport_bench", True)
    fields = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    assert list(typing.get_type_hints(cls)) == [field.name for field in fields]


def test_runs_and_their_answer_survive_pickling():
    runs = bench.load(RECORD)
    answer = bench.answer(runs)
    assert type(answer.decision) is bench.Decision
    assert pickle.loads(pickle.dumps(answer)) == answer
    assert bench.answer(pickle.loads(pickle.dumps(runs))) == answer


@pytest.mark.slow
def test_importing_the_package_loads_none_of_its_types():
    code = "import sys, ztransport_bench; print(*sys.modules)"
    loaded = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert not {"numpy", "ztransport_bench.stats", "ztransport_bench.verdict"} & set(loaded)
