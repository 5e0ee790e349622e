"""No confirmed message is lost in a kill or a power cut. tests/stress/durability has many more."""

import pytest

from tests.support.durability import crashes

pytestmark = [pytest.mark.slow, pytest.mark.default_timeouts]

SEED = 0


def test_every_confirmed_message_arrives_once_and_in_order(tmp_path):
    faults = ["early kill", "gateway kill", "cut", "torn cut"]
    ledger = crashes.run(tmp_path, faults, SEED, adds_broker=True)
    assert ledger.received.keys() == {"billing", "mail", "archive"}
    assert not any(ledger.faults().values()), f"seed {SEED}: {ledger.faults()}"


def test_the_ledger_shows_losses_if_the_disk_ignores_syncs(tmp_path):
    assert crashes.run(tmp_path, ["cut"], SEED, syncs=False).faults()["lost"]
