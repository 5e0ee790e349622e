"""The windows of the break-even, and the options that describe an HTTP server's clients."""

import pytest

from ztransport_bench.host import tls_settings
from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.run import load_order, manifest
from ztransport_bench.run.calibration import Calibration
from ztransport_bench.run.schedule import Schedule

COMMANDS = ["web {port}", "... {cert} {key}", "... {ca}"]


def profile_with(**given):
    return profile_of(Settings(**{"command": COMMANDS, "method": "GET /", "rate": 100} | given))


def first_block(latency_s=0.001, **given):
    """Return a schedule, and its first block in running order. The run adds two rates."""
    profile = profile_with(**given).resolved({})
    calibrated = Calibration(latency_s, {}, True, 0.0, least_rate=1e4)
    rates = [profile.rates[0] / 2, *profile.rates, 5e3]
    schedule = Schedule(profile, {"custom": calibrated}, {"custom": rates}, 0)
    return schedule, load_order.blocks(profile, schedule.places())[0]


def new_places(places):
    return [place for place in places if place.cell.load == "connect"]


def test_each_encrypted_variant_gets_one_window_between_the_users_rate_and_the_other_loads():
    _, places = first_block()
    names = sorted(place.cell.variant for place in new_places(places))
    assert names == ["mtls", "proxy-mtls:relay", "proxy-tls:relay", "tls"]
    loads = dict.fromkeys((place.cell.load, place.cell.rate) for place in places)
    assert list(loads)[:3] == [("open", 100), ("connect", 100), ("open", 50)]


@pytest.mark.parametrize(
    ("rate", "latency_s", "expected"),
    [(1_000, 0.001, (1_000, 20)), (10, 0.001, (20, 12)), (10, 0.5, (10, 6))],
)
def test_few_connections_arrive_at_the_users_rate_unless_the_server_is_idle(
    rate, latency_s, expected
):
    schedule, places = first_block(latency_s, rate=rate)
    spec = schedule.asked(new_places(places)[0], 1e4)
    assert (spec.rate, round(spec.rate * spec.seconds)) == expected
    assert spec.work.pattern == "connect"


@pytest.mark.parametrize(
    "given",
    [{"requests_per_connection": 5}, {"pattern": "connect"}, {"variant": "plain,tls"}],
    ids=str,
)
def test_a_run_with_other_clients_or_without_a_rival_gets_none(given):
    assert new_places(first_block(**given)[1]) == []


def test_the_requests_on_a_connection_reach_the_generator_and_the_record():
    work = profile_with(requests_per_connection="5").custom
    assert manifest.described(work)["requests_per_connection"] == 5
    schedule, places = first_block(requests_per_connection=5)
    files = tls_settings.Files("chain", "key", "ca", "bundle")
    assert schedule.asked(places[0], 1e4).line(1, files)["requests_per_connection"] == 5


TARGET = {"command": (), "target": "web=https://localhost:1"}


def test_a_target_takes_the_requests_on_a_connection_too():
    assert profile_with(**TARGET, requests_per_connection=2).custom.requests_per_connection == 2


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ({"requests_per_connection": 0}, "--requests-per-connection 0"),
        ({"requests_per_connection": 2, "pattern": "connect"}, "one request on each connection"),
        ({"requests_per_connection": 2, "command": (), "method": None}, "is for HTTP"),
        ({"requests_per_connection": 2, "client": "a:b", "method": None}, "its own calls"),
        ({"key_type": "rsa1024"}, "choose among ecdsa, rsa2048"),
        ({"key_type": "rsa2048", **TARGET}, "--key-type is for servers that the run starts"),
    ],
)
def test_an_option_that_cannot_apply_is_refused(given, message):
    with pytest.raises(BenchError, match=message):
        profile_with(**given)


@pytest.mark.slow
def test_the_key_type_chooses_the_certificates_key():
    pems = tls_settings.new_pems(key_type=profile_with(key_type="RSA2048").key_type)
    assert tls_settings.certificate(pems["chain"])["key"] == "RSA 2048"
