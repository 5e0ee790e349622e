"""The benchmark's comparison with Zeebe's Java messaging treats it fairly."""

from contextlib import closing

import pytest

from comparisons.contenders.processes import open_stage
from comparisons.contenders.protocol import CALLS
from comparisons.zeebe import pairs, plan
from tests.support.tools import ROOT
from ztransport_bench.host.errors import BenchError


@pytest.fixture
def cold_zeebe(monkeypatch):
    monkeypatch.chdir(ROOT)
    try:
        pairs.java()
    except BenchError as error:
        pytest.skip(str(error))
    with open_stage() as stage, closing(pairs.RealPair(stage, plan.PLAIN)) as pair:
        yield pair


def test_zeebe_is_not_warm_while_its_jvms_compile(cold_zeebe, monkeypatch):
    monkeypatch.setattr(pairs, "_WARM_UP_STEPS_MAX", 1)
    with pytest.raises(BenchError, match="do not finish compiling"):
        cold_zeebe.warm_up([CALLS])


def test_zeebes_p99_needs_as_many_calls_as_ours(cold_zeebe):
    found = cold_zeebe.measure("calls4x1m", 0.01)
    assert found.p50_us is not None
    assert found.p99_us is None
