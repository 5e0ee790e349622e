"""A real server's crash or exception is recorded and named in every phase, and fails a check."""

import os
import signal
import socket
from pathlib import Path

import pytest

from ztransport_bench import BenchError, cli, load
from ztransport_bench.job import Job
from ztransport_bench.plan.settings import Settings
from ztransport_bench.plan.variants import VARIANTS
from ztransport_bench.testbed.session import Session

SERVER = """
import os, pathlib, signal, trio

waiting = []
is_measured = os.environ["BENCH_VARIANT"] != "check"
with open("pids", "a") as pids:
    print(os.getpid(), file=pids)

def die():
    if is_measured and not pathlib.Path("died").exists():
        pathlib.Path("died").touch()
        os.kill(os.getpid(), signal.SIGKILL)

{at_start}

async def handle(message):
    if waiting:  # The calibration is the first to send several at once.
        {in_call}
    waiting.append(1)
    await trio.sleep(0.001)
    waiting.pop()
    return b""
"""
SHORT = {"variant": "tls", "rate": 200, "blocks": 1, "seconds": 0.2, "directory": "run"}
NAMED = "in the variant tls, the broker was ended by SIGKILL"


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def run(capsys, *flags, at_start="", in_call="pass"):
    Path("shop.py").write_text(SERVER.format(at_start=at_start, in_call=in_call))
    options = (f"--{name}={value}" for name, value in SHORT.items())
    code = cli.main(["run", "--handler=shop:handle", *options, *flags])
    return code, *capsys.readouterr()


def test_a_crash_in_the_calibration_is_named_and_only_a_check_fails(capsys):
    code, answer, _ = run(capsys, in_call="die()")
    assert code == 0
    assert NAMED in " ".join(answer.split())
    assert "Use " not in answer
    assert cli.main(["report", "run", "--check"]) == 1
    assert NAMED in capsys.readouterr().out.splitlines()[-1]


@pytest.mark.parametrize(
    ("fault", "said"), [({"at_start": "die()"}, NAMED), ({"in_call": "1 / 0"}, "an exception")]
)
@pytest.mark.parametrize(("flags", "expected"), [(["--check"], 1), ([], 2)])
def test_a_fault_that_ends_the_run_is_no_usage_error_for_a_check(
    fault, said, flags, expected, capsys
):
    code, printed, errors = run(capsys, *flags, **fault)
    assert (code, said in printed) == (expected, bool(flags))
    assert NAMED in errors or "ZeroDivisionError" in errors
    assert cli.main(["report", "run", "--check", "--json"]) == 1


def test_an_exception_at_a_start_names_that_start_and_its_variant(capsys):
    code, printed, errors = run(capsys, "--check", at_start="if is_measured: 1 / 0")
    assert code == 1
    assert "by zero (at a start of the variant tls)\n" in errors
    assert "Check failed: your code raised an exception at a start of the variant tls." in printed


def cluster_that_raises_in(name, **settings):
    at_start = f"assert os.environ['BENCH_VARIANT'] != {name!r}, 'a secret'"
    Path("shop.py").write_text(SERVER.format(at_start=at_start, in_call="pass"))
    settings = SHORT | {"pattern": "cluster", "connections": 2, "in_flight": 2} | settings
    return Job(Settings(handler="shop:handle", **settings), "run")


def test_an_unnamed_gateway_tls_that_does_not_start_is_skipped_and_fails_nothing():
    without = ["plain-twin-1", "mtls", "nginx", "haproxy", "envoy", "relay"]
    job = cluster_that_raises_in("gateway-tls", variant=(), without=without)
    manifest = job.run(lambda _: None).manifest
    assert manifest["complete"]
    assert not manifest.get("crashes")
    assert not manifest.get("has_raised")
    assert "--variant gateway-tls" in manifest["skipped"]["gateway-tls (cluster)"]
    assert "a secret" not in Path("run/manifest.json").read_text()


def test_a_named_gateway_tls_that_does_not_start_stops_the_run():
    job = cluster_that_raises_in("gateway-tls", variant="gateway-tls")
    with pytest.raises(BenchError, match=r"a secret \(at a start of the variant gateway-tls\)"):
        job.run(lambda _: None)


def test_an_exception_in_the_trial_stays_a_usage_error(capsys):
    assert run(capsys, "--check", at_start="1 / 0")[0] == 2


def test_a_crash_after_a_servers_last_window_is_recorded():
    def kill(_):
        pid = int(Path("pids").read_text().split()[-1])
        os.kill(pid, signal.SIGKILL)
        os.waitid(os.P_PID, pid, os.WEXITED | os.WNOWAIT)

    Path("shop.py").write_text(SERVER.format(at_start="", in_call="pass"))
    job = Job(Settings(handler="shop:handle", **SHORT | {"blocks": 2}), "run")
    job.run(lambda _: None, provisional=kill)
    recorded = load("run").run
    assert [crash["cause"] for crash in recorded.manifest["crashes"]] == [NAMED.split("the ")[-1]]


def test_the_port_of_a_starting_server_is_reserved():
    with Session([VARIANTS["plain"]], ["broker"]) as session, socket.socket() as other:
        agent = session.hosts.broker
        agent.launch_broker(VARIANTS["plain"], "broker", public=False)
        (program,) = agent.stacks["plain"]._launched.values()
        os.kill(program.pid, signal.SIGSTOP)
        port = int(program._process.args[-1].rpartition(":")[2])
        with pytest.raises(OSError, match="in use"):
            other.bind(("127.0.0.1", port))
        os.kill(program.pid, signal.SIGCONT)
