"""Each remedy that names an option is followed literally, beside the options that were given."""

import re
from pathlib import Path

import pytest

from ztransport_bench import BenchError, cli
from ztransport_bench.job import Job
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.report.text import remedies
from ztransport_bench.run import manifest
from ztransport_bench.testbed.hosts import Hosts

CODE = """
import json, sqlite3, uuid

db = sqlite3.connect(":memory:")
db.execute("create table orders (id primary key)")

def parse(message):
    return b"%d" % len(json.loads(message.payload))

def store(message):
    db.execute("insert into orders values (?)", [message.payload])

def make(number):
    return uuid.uuid4().bytes

def setup(node):
    async def follow(stream):
        pass

    node.handle_stream("prices", follow)
    node.handle("place", lambda _: b"")
"""
REMOVED = re.compile(r"(?:in place of|leave out|and no)(?: any)? --([\w-]+)")
TARGET = "a=zt://127.0.0.1:1?cluster=shop"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, text in {"shop.py": CODE, "small.json": "[1]", "large.json": "[1, 2]"}.items():
        Path(name).write_text(text)


def followed(remedy, given, **values):
    """Return the plan with the options that a remedy names, and without those that it removes."""
    removed = {name.replace("-", "_") for name in REMOVED.findall(remedy)}
    named = {name.replace("-", "_") for name in re.findall(r"--([\w-]+)", REMOVED.sub("", remedy))}
    assert named == values.keys()
    kept = {name: value for name, value in given.items() if name not in removed}
    return profile_of(Settings(**kept | values))


@pytest.mark.parametrize(
    ("given", "values"),
    [
        ({"handler": "shop:parse"}, {"payload": "small.json"}),
        ({"handler": "shop:parse", "size": "4KiB"}, {"payload": "small.json"}),
        ({"handler": "shop:parse", "sizes": "64,4KiB"}, {"sizes": "small.json,large.json"}),
        ({"handler": "shop:store", "size": 64}, {"payload": "shop:make"}),
        ({"handler": "shop:store", "sizes": "small.json,large.json"}, {"payload": "shop:make"}),
        ({"servicer": "shop:setup", "method": "prices"}, {"method": "place"}),
    ],
)
def test_the_remedy_for_a_failed_trial_makes_it_pass(given, values):
    with pytest.raises(BenchError) as raised:
        Job(Settings(**given), "run").run(lambda _: None)
    remedy = str(raised.value).rpartition("give ")[2]
    assert Hosts.local().checked(followed(remedy, given, **values)).is_checked
    if given.get("handler") == "shop:parse":
        assert "random bytes" in str(raised.value)
        assert "--loop" not in str(raised.value)
    assert ("only a --client can open" in str(raised.value)) == ("servicer" in given)


@pytest.mark.parametrize(
    ("remedy", "given", "values"),
    [
        (remedies.more_samples, {"rate": 100, "duration": "1min"}, {"duration": "2min"}),
        (remedies.more_samples, {"rate": 100, "blocks": 6}, {"seconds": 5}),
        (remedies.in_flight, {"target": TARGET, "capacity": True}, {"in_flight": 4}),
        (remedies.in_flight, {"workload": "request-128"}, {"in_flight": 4}),
        (remedies.in_flight, {"rate": 100}, {"in_flight": 4}),
        (lambda _: remedies.payload_function("custom"), {"size": 64}, {"payload": "shop:make"}),
        (
            lambda _: remedies.payload_function("custom-8"),
            {"sizes": "8,64"},
            {"payload": "shop:make"},
        ),
        (lambda _: remedies.rate(500, is_rate_sweep=True), {"rate": "auto"}, {"rate": 500}),
    ],
)
def test_the_remedy_in_a_report_is_accepted(remedy, given, values):
    plan = profile_of(Settings(**given)).resolved({})
    scenario = manifest._scenario(plan, [*plan.variants], {})
    assert followed(remedy({"scenario": scenario}), given, **values) != plan


@pytest.mark.parametrize("other", [[], ["--before=HEAD"], [f"--target={TARGET}"]])
def test_a_repeated_size_is_told_of_sizes_only_where_those_work(other, capsys):
    assert cli.main(["run", "--size=1", "--size=2", "--blocks=0", *other]) == 2
    assert ("give --sizes in its place" in capsys.readouterr().err) == (not other)
