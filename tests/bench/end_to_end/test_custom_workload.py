"""The user's own workload, from the command line, a TOML file and Python, on real processes."""

import functools
import json
import re
import signal
import subprocess
import time
from pathlib import Path

import pytest

import ztransport_bench
from tests.support.commands import EXECUTABLE, ztransport
from ztransport_bench.host.errors import HandlerError
from ztransport_bench.host.processes import BenchError
from ztransport_bench.plan import config_file
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.run import manifest
from ztransport_bench.testbed.hosts import Hosts

COMMAND = (EXECUTABLE, "bench", "run")
SHORT = {"blocks": 1, "seconds": 0.2, "variant": "tls"}
DOCUMENT = {"order": 17, "items": ["tea", "müsli"]}
HANDLERS = """
import asyncio, itertools, json, os, pathlib, trio
import ztransport as zt

def parse(message):
    print("noise on standard output")
    assert json.loads(message.payload)["order"] == 17
    pathlib.Path(os.environ["BENCH_VARIANT"] + ".db").touch()
    return b"another length"

async def on_asyncio(message):
    await asyncio.sleep(0)
    return parse(message)

async def on_trio(message):
    await trio.lowlevel.checkpoint()
    return parse(message)

def raises(message):
    raise ValueError("boom")

def raises_later(message, calls=itertools.count()):
    return b"%d" % (1 // (20 - next(calls)))

async def lacks_a_field(message):
    await asyncio.sleep(0.001)
    return {}["grand_total"]

def returns_a_dict(message):
    return {}

def rejects(message, calls=itertools.count()):
    insert(message)
    if (call := next(calls)) % 2 == 0:
        raise zt.Rejected(409, "out of stock") if call % 4 else zt.Overloaded("busy")

def order(number):
    return b"%d" % number

def insert(message):
    assert message.metadata["tenant"] == b"s3cret=1"
    with open("inserted", "ab") as file:
        file.write(message.payload + b"\\n")

number = 3
"""


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    (tmp_path / "mine.py").write_text(HANDLERS)
    (tmp_path / "order.json").write_text(json.dumps(DOCUMENT))
    monkeypatch.chdir(tmp_path)


def test_the_guides_command_measures_a_custom_workload_and_writes_its_csv():
    words = "--size 4KiB --rate 2000 --connections 16 --blocks 2 --seconds 0.2 --variant plain"
    more = ["--variant", "tls", "--label", "first try", "--csv", "out.csv"]
    done = ztransport("bench", "run", *words.split(), *more)
    assert done.returncode == 0, done.stderr
    title, subtitle, *_ = done.stdout.splitlines()
    assert title == "first try: What ztransport's TLS (rustls) costs on this machine"
    assert subtitle == "request/reply, 4 KiB on 16 connections. The server only echoes."
    assert re.search(r"\d in flight +median", done.stdout)
    assert "latency at 2,000/s" in done.stdout
    # On a busy machine, two blocks may give no figure, and then no provisional result.
    assert done.stderr.count("Provisional result") == bool(
        re.search(r"\nplaintext .*\d", done.stderr)
    )
    assert "first try,custom," in Path("out.csv").read_text()


@pytest.mark.sample("publish-mine.py:parse-trio")
@pytest.mark.parametrize(
    ("pattern", "handler", "loop"),
    [
        ("request", "mine:on_trio", "trio"),
        ("gateway", "mine:on_asyncio", "asyncio"),
        ("publish", "mine.py:parse", "trio"),
        ("connect", "mine:parse", "trio"),
    ],
)
def test_every_messaging_pattern_runs_the_users_handler_on_the_users_payload(
    pattern, handler, loop
):
    runs = ztransport_bench.measure(pattern=pattern, handler=handler, payload="order.json", **SHORT)
    assert runs.where(load="closed")["count"].min() > 0
    assert runs.summary().scenes[0].title.endswith(f"under {loop}")
    assert {one.stem for one in Path().glob("*.db")} == {"check", "tls"}
    assert (runs.run.path / "page.html").exists()


def test_a_rate_beyond_the_peak_is_reported_as_overload_without_the_handlers_arguments():
    handler = functools.partial(
        lambda _, password: time.sleep(0.002 * bool(password)), password="s3cret"
    )
    runs = ztransport_bench.measure(handler=handler, rate=5_000, **SHORT)
    assert not [file for file in runs.run.path.iterdir() if "s3cret" in file.read_text()]
    assert "The server was overloaded at 5,000/s" in str(ztransport_bench.answer(runs))


@pytest.mark.sample("request")
@pytest.mark.parametrize("pattern", ["request", "publish", "gateway", "connect"])
def test_each_message_has_a_distinct_body_and_rejections_count_as_replies(pattern):
    given = {"payload": "mine:order", "handler": "mine:rejects", "metadata": {"tenant": "s3cret=1"}}
    runs = ztransport_bench.measure(**given, pattern=pattern, rate=200, **SHORT | {"blocks": 2})
    inserted = Path("inserted").read_bytes().split()
    assert len(set(inserted)) == len(inserted) >= runs["count"].sum() > 0
    assert not runs.summary().scenes[0].of("tls").unfinished
    closed = runs.summary().scenes[-1].of("tls")
    assert (closed.rejected / closed.offered, closed.failed) == (pytest.approx(0.5, abs=0.05), 0)
    windows = runs.run.windows
    shed, rejected = (sum(one[name] for one in windows) for name in ("shed", "rejected"))
    assert shed / rejected == pytest.approx(0.5, abs=0.05)  # half of them are `Overloaded`
    assert "of the replies were rejections" in ztransport_bench.answer(runs).recommendation


def test_every_file_of_a_folder_is_sent_and_no_metadata_value_is_recorded():
    for name in ("a", "deep/bb", ".hidden"):
        Path("orders", name).parent.mkdir(exist_ok=True)
        Path("orders", name).write_text(name)
    words = "--payload orders --handler mine:insert --blocks 1 --seconds 0.2 --variant plain"
    done = ztransport(
        "bench", "run", *words.split(), "--directory", "run", "--metadata", "tenant=s3cret=1"
    )
    assert done.returncode == 0, done.stderr
    assert set(Path("inserted").read_text().split()) == {"a", "deep/bb"}
    assert not [file for file in Path("run").iterdir() if "s3cret" in file.read_text()]


@pytest.mark.sample("shop/api/orders.py:handle")
@pytest.mark.parametrize("handler", ["shop.api.orders:handle", "shop/api/orders.py:handle"])
def test_a_change_to_any_module_of_the_users_code_prevents_resuming_a_benchmark_run(handler):
    Path("shop/api").mkdir(parents=True)
    files = {"shop/prices.py": "RATE = 1\n", "shop/late.py": "", "helper.py": ""}
    orders = "from ..prices import RATE\ndef handle(message): ...\n"
    for name, text in {**files, "shop/api/orders.py": orders}.items():
        Path(name).write_text(text)

    def planned():
        profile = Hosts.local().checked(profile_of(Settings(handler=handler)))
        return manifest.planned(profile, Hosts.local(), None, "run") | {"seed": 1}

    begun = planned()
    assert manifest.differs(begun, planned()) is None
    for name, text in files.items():
        Path(name).write_text(f"{text}CHANGED = 1\n")
        assert "other code" in manifest.differs(begun, planned()), name
        Path(name).write_text(text)


def test_connections_opened_at_a_fixed_rate_do_not_wait_for_earlier_ones_to_finish():
    given = {"pattern": "connect", "rtt": "50ms", "in_flight": 2, "rate": [100, 200]}
    runs = ztransport_bench.measure(**given, **SHORT | {"variant": "plain"})
    assert {one["in_flight_capped"] for one in runs.run.windows} == {0}
    assert runs.summary().scenes[-1].of("plain").limited_by == "in flight"


@pytest.mark.parametrize(
    ("name", "shown"),
    [
        ("raises", r'ValueError: boom\nTraceback.*mine.py", line \d+, in raises'),
        ("raises_later", r"ZeroDivisionError.*Traceback.*in raises_later"),
        ("returns_a_dict", "TypeError: .*not dict"),
    ],
)
def test_a_failing_user_handler_stops_the_run_with_its_error_and_records_no_measurement(
    name, shown
):
    with pytest.raises(HandlerError, match=f"(?s)^--handler mine:{name} failed: {shown}"):
        ztransport_bench.measure(handler=f"mine:{name}", **SHORT)
    assert not any(file.read_text() for file in Path().glob("results/*/windows.jsonl"))


@pytest.mark.parametrize(
    ("given", "cause"),
    [
        ({"size": "4XB"}, "--size must be a whole number of bytes"),
        ({"size": "5MiB"}, "0 to 4,194,304 bytes"),
        ({"size": 8, "pattern": "publish"}, "16 to"),
        ({"size": 8, "payload": "order.json"}, "the payload has"),
        ({"payload": "absent.json"}, "No such file"),
        *(({"rate": one}, "--rate") for one in (0, -1, "nan", "inf", "fast", 1e9, 1)),
        ({"payload": "mine:absent"}, "--payload mine:absent: mine has no absent"),
        ({"payload": "json:dumps"}, "must return bytes, not str"),
        ({"metadata": "s3cret"}, "^--metadata: write KEY=VALUE, such as tenant=eu$"),
        ({"metadata": {"a": "x" * 5_000}}, "at most 4,096 bytes"),
        ({"connections": 0}, "--connections 0"),
        ({"connections": 8, "in_flight": 4}, "--in-flight 4"),
        ({"pattern": "stream"}, "choose among request"),
        ({"workload": "connect-128", "size": 1}, "names a preset"),
        ({"rtt": 20}, "such as 20ms"),
        ({"csv": "absent/out.csv"}, "cannot be written"),
        ({"sise": 1}, "did you mean size"),
        ({"place": "broker=a"}, "--scheduler or --hosts"),
        ({"handler": "mine"}, "MODULE:FUNCTION"),
        ({"handler": "absent:handle"}, "no module absent"),
        ({"handler": "mine:absent"}, "mine has no absent"),
        ({"handler": "mine:number"}, "not a function"),
    ],
)
def test_invalid_benchmark_settings_fail_with_a_one_line_error_before_measuring(given, cause):
    with pytest.raises(BenchError, match=cause) as failed:
        ztransport_bench.measure(**given)
    assert "\n" not in str(failed.value)
    assert not list(Path().glob("results/*"))


def test_a_toml_file_equals_the_same_options_and_resolves_paths_against_its_folder(
    tmp_path, monkeypatch
):
    text = 'payload = "order.json"\nrate = ["2k", 500]\nin-flight = 8\nhandler = "mine:parse"\n'
    (tmp_path / "work.toml").write_bytes(b"\xef\xbb\xbf" + text.replace("\n", "\r\n").encode())
    typed = profile_of(
        Settings(payload="order.json", rate=["500", "2000"], in_flight="8", handler="mine:parse")
    )
    monkeypatch.chdir("/")
    assert profile_of(config_file.read(tmp_path / "work.toml")) == typed


@pytest.mark.sample("SIGINT")
@pytest.mark.parametrize("stop", [signal.SIGINT, signal.SIGTERM], ids=lambda stop: stop.name)
def test_an_interrupted_run_prints_its_partial_result_and_how_to_resume(stop):
    command = [*COMMAND, "--size", "1", "--variant", "plain", "--seconds", "0.2", "--blocks", "999"]
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    ) as run:
        assert any(line.startswith("block 2/") for line in run.stderr)
        run.send_signal(stop)
        shown, errors = run.communicate()
    assert run.returncode == 3
    assert "\nplaintext " in shown
    assert "run the same command again to resume" in errors


@pytest.mark.slow
def test_a_handler_that_fails_under_both_event_loops_shows_only_its_own_error():
    own = r"(?s)failed: KeyError: 'grand_total'(?!.*RuntimeError)"
    with pytest.raises(HandlerError, match=own):
        ztransport_bench.measure(pattern="cluster", handler="mine:lacks_a_field", **SHORT)


@pytest.mark.parametrize(
    ("table", "key"), [("metadata", "tls_ca_file"), ("target.shop.metadata", "ca")]
)
def test_a_security_setting_below_a_table_of_metadata_is_refused(table, key, tmp_path):
    (tmp_path / "work.toml").write_text(f'[{table}]\n{key} = "ca.pem"\n')
    with pytest.raises(BenchError, match=f"{key} has no effect below"):
        config_file.read(tmp_path / "work.toml")


@pytest.mark.parametrize("line", ['metadata = { server-name = "a" }', 'metadata.server-name = "a"'])
def test_inline_metadata_may_have_the_name_of_a_security_setting(line, tmp_path):
    (tmp_path / "work.toml").write_text(f'[target.shop]\nurl = "grpc://127.0.0.1:1"\n{line}\n')
    assert config_file.read(tmp_path / "work.toml").target["shop"]["metadata"] == {
        "server-name": "a"
    }
