"""No confirmed message is lost in 100 kills of brokers, 10 of gateways, and 20 power cuts.

It takes about five minutes, and needs a C compiler.

Two brokers and two gateways run as commands, on default settings. Async and blocking clients
publish and subscribe throughout, and a third subscriber reads only at the end. Each subscriber must
get every confirmed message once, in order, and at the offset that was confirmed. The brokers' disks
are simulated: a power cut undoes all writes that were not synced, or some of their sectors. The
same cuts must lose messages if the disks ignore syncs.
"""

import pytest

from tests.support.durability import crashes

pytestmark = [pytest.mark.default_timeouts, pytest.mark.usefixtures("without_logging")]

KILLS = 80 * ["kill"] + 20 * ["early kill"] + 10 * ["gateway kill"]
CUTS = 10 * ["cut", "torn cut"]


@pytest.mark.part("crashes")
def test_every_confirmed_message_arrives_once_and_in_order(tmp_path, checks, scale, seed):
    ledger = crashes.run(tmp_path, scale(["early kill", "gateway kill"], KILLS + CUTS), seed)
    checks.exactly("subscribers", ledger.received.keys(), {"billing", "mail", "archive"})
    checks.note(f"seed {seed}: {len(ledger.confirmed):,} messages were confirmed")
    for fault, count in ledger.faults().items():
        checks.exactly(fault, count, 0)


@pytest.mark.part("added_broker")
def test_a_broker_that_is_added_amid_faults_loses_nothing(tmp_path, checks, scale):
    for seed in range(scale(1, 10)):
        ledger = crashes.run(
            tmp_path / str(seed), ["kill", "cut", "torn cut"], seed, adds_broker=True
        )
        faults = sum(ledger.faults().values())
        checks.exactly(f"seed {seed}: faults in {len(ledger.confirmed):,} messages", faults, 0)


@pytest.mark.part("without_sync")
def test_the_ledger_shows_losses_if_the_disks_ignore_syncs(tmp_path, checks, scale, seed):
    ledger = crashes.run(tmp_path, scale(1, 4) * ["cut"], seed, syncs=False)
    lost = ledger.faults()["lost"]
    checks.check(f"{lost:,} of {len(ledger.confirmed):,} confirmed messages were lost", lost)
