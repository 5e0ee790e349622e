"""A running node waits out half-written files, and warns before its certificate expires."""

import datetime

import pytest

import ztransport as zt
from tests.support.backends import TrioBackend, open_node
from tests.support.waiting import until
from ztransport._tls.expiry import Expiry, Notices
from ztransport._tls.watcher import Stamp, Watcher
from ztransport.metrics import Collector

DAY = 86_400


@pytest.mark.parametrize(("size", "waits"), [(1, [True, True, False]), (0, [True, True, True])])
def test_constant_rewriting_delays_a_load_by_a_second_unless_the_file_is_empty(size, waits):
    watcher, found = Watcher([]), {"file": Stamp(0, 0, size, 0, 0)}
    assert [watcher.may_be_unfinished(found, now, 0.1, 0.5) for now in (0, 0.9, 1)] == waits
    assert not watcher.may_be_unfinished(found, 1, 0.5, 0.5)


def test_expiry_is_announced_daily_for_a_week_and_late_for_a_short_lived_successor():
    expiry = Expiry(10 * DAY)
    days = [2.9, 3, 3.9, 4, 9.5, 9.9, 10]
    assert [day for day in days if expiry.is_due(10 * DAY, day * DAY)] == [3, 4, 9.5, 10]
    assert [day for day in (10, 10.7, 10.8) if expiry.is_due(11 * DAY, day * DAY)] == [10.8]


async def test_a_certificate_that_expires_soon_shows_in_the_log_and_the_metrics(authority, caplog):
    end = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=2)
    leaf = authority.issue(["127.0.0.1"], not_before=end - datetime.timedelta(90), not_after=end)
    tls = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    async with open_node(TrioBackend(), tls=tls) as node:
        await until(lambda: "its server certificate expires at" in caplog.text)
        found = {one.name: one.samples for one in Collector(node).collect()}
    (sample,) = found["ztransport_certificate_expiry_timestamp_seconds"]
    assert sample.value == int(end.timestamp())


async def test_a_short_lived_certificate_is_overdue_only_in_its_last_quarter(authority, caplog):
    start = datetime.datetime.now(datetime.UTC)
    leaf = authority.issue(["127.0.0.1"], not_before=start, not_after=start + datetime.timedelta(4))
    tls = zt.TLSConfig(certificate_chain=leaf.chain_pem, private_key=leaf.key_pem)
    async with open_node(TrioBackend(), tls=tls) as node:
        material = node._rotation.material
    for days, is_overdue in [(0, False), (2.9, False), (3.1, True)]:
        Notices("n", material).log_due(material, start.timestamp() + days * DAY)
        assert ("renew it" in caplog.text) == is_overdue
