"""A run that does not fit the limit on open files is refused, and no variant is blamed."""

import pytest

from ztransport_bench.host import environment
from ztransport_bench.host.errors import BenchError
from ztransport_bench.job import Job
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.run import open_files

PROXY = {"variant": "proxy-tls:nginx"}


@pytest.mark.parametrize(
    ("given", "needed"),
    [
        ({"connections": 600, **PROXY}, 1_332),
        ({"connections": 600, "variant": "tls"}, 716),
        ({"connections": 600, "variant": "tls", "rtt": "1ms"}, 1_332),
        ({"connections": 599, "variant": "tls", "pattern": "cluster-publish"}, 1_332),
        ({"in_flight": 600, "pattern": "connect", **PROXY}, 1_332),
        ({"in_flight": 600, "pattern": "grpc", **PROXY}, 1_332),
    ],
)
def test_the_refusal_names_the_lowest_limit_that_fits(given, needed):
    profile = profile_of(Settings(**given))
    open_files.require_enough(profile, needed)
    with pytest.raises(BenchError, match=f"^600 connections .* ulimit -n {needed},"):
        open_files.require_enough(profile, needed - 1)


@pytest.mark.parametrize("name", ["brief", "quick", "standard"])
def test_every_profile_fits_the_usual_limit(name):
    profile = profile_of(Settings(profile=name))
    assert open_files.require_enough(profile.resolved({}), 1_024) is None


@pytest.mark.slow
def test_a_run_is_refused_before_it_has_a_record(tmp_path, monkeypatch):
    monkeypatch.setattr(environment, "descriptors", lambda: (512, 512))
    settings = Settings(connections=600, variant="tls", directory=tmp_path / "run")
    with pytest.raises(BenchError, match="open files, but the limit is 512"):
        Job(settings, "run").run(print)
    assert not (tmp_path / "run").exists()
