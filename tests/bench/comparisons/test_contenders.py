"""The comparison with other transports: its framing, plan, tables, and that each one runs."""

from __future__ import annotations

import os
import random
import re
import subprocess
import sys
from contextlib import nullcontext
from pathlib import Path

import psutil
import pytest

from comparisons import bootstrap
from comparisons.contenders import frames, plan, published, rounds, tables
from comparisons.contenders.__main__ import ENVIRONMENT, main
from comparisons.contenders.processes import SPIN, Cell, open_stage
from comparisons.contenders.protocol import (
    ALL_WORKS,
    BLOCKING_PUBSUB,
    BLOCKING_STREAMS,
    CALLS,
    DATAGRAMS,
    DISK,
    DISK_LONE,
    EACH,
    ECHOES,
    GATEWAY,
    GATEWAY_SPACED,
    IDLE,
    ITERATED,
    KEEPALIVE,
    LEAF,
    LEAF_SPACED,
    LONE,
    PARTITIONED,
    PARTS,
    PING,
    QUERY_CONTEXT,
    SPACED,
    STREAMED,
    VIEW,
    WAITING,
    WAKING,
    WITH_BROKER,
    WITH_REPLICAS,
    Sample,
)
from tests.support.tree import ROOT
from ztransport_bench import record

MESSAGES = [(1, b""), (2, b"a"), (frames.COUNT_ID - 1, bytes(300))]


def test_length_prefixed_frames_are_parsed_wherever_the_byte_stream_is_split() -> None:
    stream = b"".join(frames.frame(*message) for message in MESSAGES)
    for cut in range(len(stream) + 1):
        first, rest = frames.split(stream[:cut])
        second, left = frames.split(rest + stream[cut:])
        assert (first + second, left) == (MESSAGES, b"")


def test_the_echo_server_returns_each_payload_and_reports_its_message_count() -> None:
    requests = frames.frame(7, b"x") + frames.frame(frames.COUNT_ID, b"")
    replies, rest = frames.echo(requests, frames.Tally(messages=5))
    assert frames.split(replies)[0] == [(7, b"x"), (frames.COUNT_ID, (5).to_bytes(8, "big"))]
    assert rest == b""


@pytest.mark.parametrize("sink", [frames.Walker, frames.Splitter, frames.Assembler])
@pytest.mark.parametrize("seed", range(5))
def test_each_frame_parser_counts_every_message_however_the_stream_is_split(
    sink: type[frames.Walker | frames.Splitter | frames.Assembler], seed: int
) -> None:
    cuts, tally = random.Random(seed), frames.Tally()
    stream = b"".join(frames.frame(0, bytes(size)) for size in (1, 500, 0, 64, 3, 200))
    feed, position = sink(tally).feed, 0
    while position < len(stream):
        step = cuts.choice([1, 2, 5, 13, 100, 700])
        feed(stream[position : position + step])
        position += step
    assert tally.messages == 6, f"seed {seed}"


def test_the_assembler_rebuilds_a_message_that_arrives_byte_by_byte() -> None:
    assembler = frames.Assembler(frames.Tally())
    sent = frames.frame(0, bytes(range(256)))
    for byte in sent:
        assembler.feed(bytes([byte]))
    assert assembler.message == sent


def test_the_plan_lists_each_supported_pair_of_transport_and_workload_once() -> None:
    cells = plan.cells(plan.CONTENDERS, ALL_WORKS, before=True)
    assert len(cells) == len(set(cells))
    assert Cell("zt-trio", IDLE) in cells
    assert Cell("trio", IDLE) not in cells
    assert {cell.contender for cell in cells if cell.is_before} == set(plan.OURS)
    assert all(cell.contender.startswith("zt-") for cell in cells if cell.placement == SPIN)
    assert {Cell(peer, work) for peer in plan.PEERS for work in tables.COLUMNS} <= set(cells)


def test_the_same_seed_gives_the_same_order_of_measurements() -> None:
    cells = plan.cells(("trio", "asyncio"), (PING, CALLS))
    scenes = [rounds.Scene([cell], None) for cell in cells]
    opened = nullcontext(lambda *_: Sample(1, 0, 1.0))
    orders: list[list[str]] = [[], [], []]
    for seed, progress_lines in zip((11, 11, 12), orders, strict=True):
        samples = rounds.run_scenes(
            scenes, lambda *_: opened, rounds=3, seconds=1, seed=seed, tell=progress_lines.append
        )
        assert {cell: len(found) for cell, found in samples.items()} == dict.fromkeys(cells, 3)
    assert orders[0] == orders[1] != orders[2]


def test_compared_transports_alternate_measurement_windows_after_a_discarded_warm_up_window() -> (
    None
):
    measured: list[tuple[str, float]] = []

    def measure(cell: str, seconds: float) -> Sample:
        is_first = all(cell != earlier for earlier, _ in measured)
        measured.append((cell, seconds))
        return Sample(
            1_000 if is_first else 1, 0, seconds, server_cpu_s=0.125, p50_us=len(measured)
        )

    scenes = [rounds.Scene(["a", "b"], 0.25)]
    found = rounds.run_scenes(
        scenes, lambda *_: nullcontext(measure), rounds=1, seconds=0.75, seed=1, tell=print
    )
    pairs = [sorted(measured[start : start + 2]) for start in range(0, len(measured), 2)]
    assert pairs == [[("a", 0.25), ("b", 0.25)]] * 4
    assert [(one.count, one.seconds, one.server_cpu_s) for one in found["a"]] == [(3, 0.75, 0.375)]
    assert {found["a"][0].p50_us, found["b"][0].p50_us} == {5, 6}


def test_measurements_whose_ratio_is_reported_are_interleaved_in_the_same_scenario() -> None:
    cells = plan.cells(plan.CONTENDERS, plan.DEFAULT_WORKS, before=True)
    scenes = plan.scenes(cells)
    scene_of = {cell: number for number, scene in enumerate(scenes) for cell in scene.cells}
    assert set(scene_of) == set(cells)
    for one in (*tables.comparisons(), *tables._comparisons_with_alternatives()):
        assert all(scene_of[cell] == scene_of[one.cell] for cell in one.bases), one


def test_the_cpu_cost_of_idle_connections_is_shown_as_a_share_of_one_core() -> None:
    found = {Cell("zt-trio", KEEPALIVE): [Sample(10_000, 0, 5.0, server_cpu_s=0.2)]}
    assert squeezed(tables.ratios(found)).endswith("| one core | 4.0 % [4.0 – 4.0] |")


def samples(counts: dict[Cell, list[int]]) -> tables.Samples:
    return {
        cell: [Sample(count, 0, 1.0, client_cpu_s=0.5, server_cpu_s=0.5) for count in found]
        for cell, found in counts.items()
    }


def squeezed(table: str) -> str:
    return re.sub(" +", " ", table)


def test_the_broker_is_compared_with_nats_server_by_cpu_time_and_by_rate() -> None:
    found = {
        Cell("zt-trio", LONE): [Sample(300, 0, 1.0, server_cpu_s=0.6)],
        Cell("nats", LONE): [Sample(100, 0, 1.0, server_cpu_s=0.1)],
    }
    assert re.sub(r" \[.*?\]", "", squeezed(tables.ratios(found))).splitlines()[2:] == [
        "| broker, lone messages | nats-server, per server CPU second | 0.50 |",
        "| broker, lone messages | rate of nats-py | 3.0 |",
    ]


@pytest.mark.parametrize("work", [SPACED, "pubsub-spaced", GATEWAY_SPACED])
def test_spaced_messages_are_compared_only_by_cpu_time(work: str) -> None:
    found = samples({Cell("zt-trio", work): [100], Cell("nats", work): [200]})
    (row,) = squeezed(tables.ratios(found)).splitlines()[2:]
    assert "1 ms apart | nats-server, per server CPU second | 0.50 " in row


def default_run() -> tables.Samples:
    """Return the samples of a default run in which all transports are equally fast."""
    cells = plan.cells([*plan.OURS, *plan.PEERS, *plan.BASELINES], plan.DEFAULT_WORKS)
    return samples({cell: [100] for cell in cells if cell.security == "tls"})


def without_intervals(table: str) -> str:
    return re.sub(r" \[.*?\]", "", squeezed(table))


def test_waiting_handlers_are_compared_with_a_task_for_each_request_on_the_same_loop() -> None:
    rivals = {Cell("aiofastnet", QUERY_CONTEXT): [200], Cell("trio-tasks", QUERY_CONTEXT): [25]}
    rivals[Cell("aiofastnet-rpc", QUERY_CONTEXT)] = [50]
    rows = without_intervals(published.handlers(default_run() | samples(rivals))).splitlines()
    assert rows[-3:] == [
        "| waits for a query, 64 in flight | 1.0 | 1.0 | 1.0 |",
        "| sets a context variable and waits for a query, 64 in flight | 4.0 | 0.50 | 2.0 |",
        "| sleeps for 1 ms, 512 in flight | 1.0 | 1.0 | 1.0 |",
    ]


def test_the_gateway_is_compared_with_a_leaf_node_in_the_same_windows() -> None:
    rivals = {
        Cell("nats", LEAF): [25],
        Cell("nats", LEAF_SPACED): [50],
        Cell("nats", GATEWAY): [200],
    }
    rows = without_intervals(published.gateway(default_run() | samples(rivals))).splitlines()
    assert rows[2:] == ["| in bursts | 4.0 | 0.50 |", "| 1 ms apart | 2.0 | 1.0 |"]
    scene, _ = plan.scenes(plan.cells(["zt-trio", "nats"], [GATEWAY, LEAF]))
    assert scene.cells == [Cell("zt-trio", GATEWAY), Cell("nats", GATEWAY), Cell("nats", LEAF)]


def test_blocking_calls_are_compared_by_the_cpu_time_of_the_caller_alone() -> None:
    found = {
        Cell("zt-sync", VIEW): [Sample(100, 0, 1.0, client_cpu_s=0.1, server_cpu_s=0.9)],
        Cell("pyzmq", VIEW): [Sample(100, 0, 1.0, client_cpu_s=0.2, server_cpu_s=0.1)],
    }
    assert "| `connect(…).request(…)` | 2.0 |" in without_intervals(published.blocking(found))


def test_one_way_messages_are_compared_between_receivers_of_the_same_kind() -> None:
    rivals = {Cell("aiofastnet", EACH): [200], Cell("aiofastnet", ITERATED): [50]}
    table = without_intervals(published.transports(default_run() | samples(rivals)))
    assert "| one-way messages, to a callback | aiofastnet | second | 0.50 | 0.50 |" in table
    assert "| one-way messages, to `async for` | aiofastnet | second | 2.0 | 2.0 |" in table


def test_the_blocking_publisher_and_the_topic_of_16_partitions_are_compared_with_jetstream():
    rivals = {Cell("nats", "sync-publish"): [25], Cell("nats", PARTITIONED): [50]}
    found = default_run() | samples(rivals)
    assert "| `pubsub.sync.publish` | 4.0 |" in without_intervals(published.blocking_pubsub(found))
    brokers = without_intervals(published.brokers(found))
    assert "16 partitions | NATS JetStream | 2.0 | 2.0 |" in brokers


def test_a_checkout_without_pubsub_is_left_out_of_only_the_workloads_that_need_it(tmp_path) -> None:
    too_new = [one for one in ALL_WORKS if plan.predates(tmp_path, one)]
    in_memory = ["pubsub-spaced", GATEWAY, GATEWAY_SPACED, PARTITIONED, *BLOCKING_PUBSUB]
    assert too_new == [*in_memory, DISK, DISK_LONE]
    assert not plan.predates(ROOT, GATEWAY)


@pytest.mark.slow
def test_the_client_calls_the_gateway_and_both_servers_count() -> None:
    cell = Cell("zt-trio", GATEWAY_SPACED)
    with open_stage() as stage, stage.opened([cell], 1) as measure:
        sample = measure(cell, 0.05)
        broker, gateway = stage._servers.values()
        config = stage._driver_config(cell, broker, stage._driver(cell, 0))
        assert config.server_pids == [broker.pid, gateway.pid]
        assert config.port == stage._port_of(gateway)
    assert sample.seconds >= sample.count * 0.001


@pytest.mark.slow
def test_nats_server_has_one_core_and_receives_joined_writes() -> None:
    if plan.version_of("nats", ROOT / ENVIRONMENT) is None:
        pytest.skip("`make compare NAME=contenders` installs it")
    cell = Cell("nats", STREAMED)
    with open_stage(others=ROOT / ENVIRONMENT) as stage, stage.opened([cell], 1) as measure:
        (server,) = psutil.Process(stage._server(cell).pid).children()
        assert os.sched_getaffinity(server.pid) == {stage.server_core}
        assert stage._server(Cell("nats", GATEWAY)) is not stage._server(cell)
        measure(cell, 0.1)
        counters = server.io_counters()
    # The server forwards in full TLS records. A record for each message would add a seventh.
    assert counters.read_chars < 1.07 * counters.write_chars


def test_speed_ratios_are_computed_round_by_round_against_the_fastest_other_transport() -> None:
    found = samples(
        {
            Cell("zt-trio", CALLS): [300, 150, 400],
            Cell("zt-trio", CALLS, is_before=True): [100, 50, 100],
            Cell("picows", CALLS): [100, 50, 200],
            Cell("grpc", CALLS): [10, 99, 10],
        }
    )
    row = "| 64 in flight, Trio | rate of picows | 1.0 [0.5 – 1.0] | 3.0 [2.0 – 3.0] |"
    assert squeezed(tables.ratios(found)).splitlines()[2:] == [row]
    assert "| 3.0 [3.0 – 4.0] | 0.33 [0.25 – 0.33] |" in squeezed(tables.details(found))


@pytest.mark.parametrize(
    ("rates", "shown"),
    [
        ([43_310, 45_000, 48_000, 49_400, 55_000, 59_800], "49 k [44 k – 57 k]"),
        ([1_712, 1_716, 1_721, 1_723, 1_726, 1_734], "1.72 k [1.71 k – 1.73 k]"),
        ([327, 406, 524], "410 [330 – 520]"),
    ],
    ids=["wide", "narrow", "too few rounds"],
)
def test_a_rate_and_its_bounds_have_the_digits_that_the_rounds_support(rates, shown) -> None:
    assert tables.rate_text(bootstrap.level(dict(enumerate(rates)), 1)) == shown


def test_each_earlier_checkout_gets_its_own_columns() -> None:
    now, peer = Cell("zt-trio", CALLS), Cell("picows", CALLS)
    assert plan.earlier(now, 1) in plan.cells(["zt-trio"], [CALLS], before=2)
    counts = {plan.earlier(now, 0): [100], plan.earlier(now, 1): [200], now: [400], peer: [100]}
    table = re.sub(r" \[.*?\]", "", squeezed(tables.ratios(samples(counts))))
    assert "| before 1 | before 2 | now |" in table
    assert table.endswith("| 1.0 | 2.0 | 4.0 |")


@pytest.mark.parametrize(("last_p99_us", "shown"), [(90.0, "80"), (None, "–")])
def test_the_details_show_a_p99_only_if_every_round_has_one(
    last_p99_us: float | None, shown: str
) -> None:
    found = [Sample(100, 0, 1.0, p50_us=30.0, p99_us=p99) for p99 in (70.0, 80.0, last_p99_us)]
    assert f"| 30 | {shown} |" in squeezed(tables.details({Cell("zt-trio", CALLS): found}))


def test_the_speed_table_marks_the_fastest_in_bold_even_if_it_is_another_transport() -> None:
    found = samples(
        {
            Cell("zt-trio", PING): [20],
            Cell("zt-trio", EACH): [10],
            Cell("zenoh", PING): [10],
            Cell("zenoh", EACH): [30],
        }
    )
    assert squeezed(tables.speeds(found)).splitlines()[2:] == [
        "| **ztransport** on Trio | **20** | – | 10 | – |",
        "| zenoh | 10 | – | **30** | – |",
    ]


@pytest.mark.sample("zt-trio")
@pytest.mark.slow
@pytest.mark.parametrize("contender", plan.CONTENDERS)
def test_every_contender_completes_messages_in_each_of_its_workloads(
    contender: str, tmp_path: Path
) -> None:
    if plan.version_of(contender, ROOT / ENVIRONMENT) is None:
        pytest.skip("`make compare NAME=contenders` installs it")
    kept = tmp_path / "record.json"
    works = f"ping,calls64,each128,oneway128,many64-waits,connections256,{PARTS}"
    works += f",bulk1m,{ITERATED},{','.join((*WITH_BROKER, *WAITING, *WAKING))}"
    works += f",{','.join((*WITH_REPLICAS, *DATAGRAMS, *ECHOES, *BLOCKING_STREAMS))}"
    options = ["--only", contender, "--works", works, "--placements", "cross"]
    options += ["--environment", str(ROOT / ENVIRONMENT), "--record", str(kept)]
    assert main([*options, "--rounds", "1", "--seconds", "0.1"]) == 0
    found = tables.samples_of(record.read(kept))
    assert found
    assert all(sample.count > 0 for (sample,) in found.values())
    suites = {sample.negotiated for (sample,) in found.values() if sample.negotiated}
    assert all("AES_128_GCM" in suite for suite in suites)
    assert 0 <= record.read(kept)["steal_share"] <= 1
    assert main(["--show", str(kept)]) == 0


def test_a_contender_that_is_not_installed_is_reported_with_the_remedy(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert main(["--only", "nats", "--environment", str(tmp_path)]) == 2
    assert (
        "nats needs nats-py and nats-server: `make compare NAME=contenders`"
        in capsys.readouterr().err
    )


def test_the_before_option_rejects_a_checkout_that_is_not_built(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--before", str(tmp_path)]) == 2
    assert "run `make build` there" in capsys.readouterr().err


LIST_MODULES = """
import sys
from comparisons.contenders import role, zt_gateway, zt_sync, zt_trio, zt_uvloop
for name, module in sys.modules.items():
    if name.startswith("ztransport_bench"):
        print(module.__file__)
"""


@pytest.mark.slow
def test_the_code_that_runs_with_an_earlier_checkout_imports_none_of_its_private_modules() -> None:
    files = subprocess.check_output([sys.executable, "-c", LIST_MODULES], text=True).splitlines()
    private = re.compile(r"^(from|import) ztransport\._(?!ztransport)", re.MULTILINE)
    assert files
    assert [file for file in files if private.search(Path(file).read_text())] == []


def test_a_round_reports_no_p99_if_its_slow_windows_have_too_few_samples_for_one():
    fast, slow = Sample(100, 0, 0.1, p50_us=1.0, p99_us=2.0), Sample(10, 0, 0.1, p50_us=10.0)
    assert rounds.total([fast, fast]).p99_us == 2.0
    assert rounds.total([fast, slow]).p99_us is None
