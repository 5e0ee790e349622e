"""Replicas with ``shared=True`` lose nothing, and repeat work only after their own faults.

It takes about fifteen minutes.

Two brokers and two gateways run as commands, with mutual TLS and default limits. The replicas
read singly, in batches, with a pool of tasks, or in blocking code. A ledger compares what they have
processed with what the brokers have confirmed.
"""

import pytest

from tests.support.sharing import scenes


def check_ledger(checks, found):
    checks.note(f"{found['confirmed']:,} messages and {found['handovers']:,} handovers")
    for fault in scenes.FAULTS:
        checks.exactly(fault, found[fault], 0)


@pytest.mark.part("deploys")
def test_deploys_and_faults_of_servers_lose_repeat_and_reorder_nothing(
    tmp_path, checks, scale, seed
):
    counts = {
        "deploys": scale(3, 200),
        "kills of servers": scale(1, 50),
        "restarts of servers": scale(1, 20),
    }
    found = scenes.play(tmp_path, scenes.events, counts, seed)
    check_ledger(checks, found)
    checks.counted(found, handovers=1)


@pytest.mark.part("faults")
def test_kills_and_freezes_of_replicas_lose_nothing(tmp_path, checks, scale, seed):
    counts = {"kills of replicas": scale(1, 50), "freezes of replicas": scale(0, 10)}
    found = scenes.play(tmp_path, scenes.events, counts, seed)
    check_ledger(checks, found)
    checks.note(f"{found['repeated after a fault']:,} messages of those replicas were repeated")


@pytest.mark.part("moves")
def test_partitions_move_soon_after_a_stop_a_kill_and_a_freeze(tmp_path, checks):
    seconds = scenes.play(tmp_path, scenes.moves)
    for name, limit in {"SIGTERM": 1, "SIGKILL": 7, "SIGSTOP": 22}.items():
        checks.at_most(f"the move after {name}", seconds[name], limit, "s")


@pytest.mark.part("wide")
def test_eight_replicas_of_256_partitions_are_replaced_without_a_refusal(tmp_path, checks, scale):
    found = scenes.play(tmp_path, scenes.wide_deploy, scale(4, 256), scale(2, 8))
    check_ledger(checks, found)
    checks.exactly("refusals", found["refusals"], 0)
    before, during = found["calm seconds"], found["pause seconds"]
    checks.note(
        f"a message waited up to {before:.2f} s before the deploy, and {during:.2f} s in it"
    )


@pytest.mark.part("backlog")
def test_four_replicas_finish_a_backlog_almost_four_times_as_fast(tmp_path_factory, checks, scale):
    seconds = {}
    for replicas in (1, 4):
        folder = tmp_path_factory.mktemp("backlog")
        found = scenes.play(folder, scenes.backlog, replicas, 8, scale(2, 100), 0.05)
        check_ledger(checks, found)
        seconds[replicas] = found["seconds"]
    checks.at_least("four replicas against one", seconds[1] / seconds[4], 3.5, "times as fast")
