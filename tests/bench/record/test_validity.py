"""A window's validity, from the generator's result and the other load on the machine."""

from __future__ import annotations

import dataclasses
import re
from typing import Any

import pytest

from tests.support.bench_runs import window
from ztransport_bench.host import cpu, placement, tls_settings
from ztransport_bench.plan import variants
from ztransport_bench.record import validity
from ztransport_bench.record.window import Window

PLAIN, TLS = variants.VARIANTS["plain"], variants.VARIANTS["tls"]
RATE, SECONDS = 10_000.0, 1.0
STAT = """\
cpu  900 0 100 9000 0 0 0 0 0 0
cpu0 {user} 0 50 {idle} 5 0 0 {stolen} 70 0
cpu1 400 0 50 500 5 0 0 0 0 0
cpu11 9 9 9 9 9 9 9 9 9 9
"""


def generator_result(**changed: Any) -> dict[str, Any]:
    result = {
        "completed": 10_000,
        "sent": 10_000,
        "seconds": SECONDS,
        "errors": {},
        "in_flight_capped": 0,
        "negotiated": None,
    }
    return {**result, **changed}


def spent(
    generator_s: float = 0.3, steal: float = 0.0, foreign: float = 0.0, *, broker_s: float = 0.4
) -> cpu.Spent:
    used: dict[str, float | None] = dict.fromkeys(placement.ROLES)
    used |= {"generator": generator_s, "broker": broker_s}
    return cpu.Spent(SECONDS, used, steal, foreign)


def faults_of(
    changed: dict[str, Any],
    *,
    variant: variants.Variant = PLAIN,
    rate: float | None = RATE,
    used: cpu.Spent | None = None,
    delay_ns: int = 0,
) -> list[str]:
    expected = None if variant is PLAIN else tls_settings.NEGOTIATED
    return validity.faults(rate, generator_result(**changed), used or spent(), delay_ns, expected)


def test_a_measurement_window_without_errors_or_excess_other_load_is_valid() -> None:
    assert faults_of({}) == []
    assert faults_of({"negotiated": tls_settings.NEGOTIATED}, variant=TLS) == []
    assert faults_of({"completed": 5}, rate=None, used=spent(0.85, 0.05, 0.10)) == []


@pytest.mark.parametrize(
    ("changed", "reason"),
    [
        ({"errors": {"ConnectionLost": 2, "Unsent": 1}}, "errors: ConnectionLost 2"),
        ({"completed": 0, "sent": 0}, "nothing was completed"),
        (
            {"negotiated": tls_settings.NEGOTIATED},
            "cipher mismatch: TLSv1.3 .* instead of plaintext",
        ),
    ],
)
def test_a_measurement_is_invalid_if_calls_fail_or_none_completes_or_tls_is_not_as_set(
    changed: dict[str, Any], reason: str
) -> None:
    found = faults_of(changed)
    assert found
    assert re.fullmatch(reason, found[0]), found


def test_another_cipher_suite_or_plaintext_invalidates_a_tls_window() -> None:
    other = {**tls_settings.NEGOTIATED, "cipher_suite": "TLS_AES_256_GCM_SHA384"}
    (reason,) = faults_of({"negotiated": other}, variant=TLS)
    assert reason.startswith("cipher mismatch: TLSv1.3 TLS_AES_256_GCM_SHA384 X25519 instead of")
    (reason,) = faults_of({"negotiated": None}, variant=TLS)
    assert reason.startswith("cipher mismatch: plaintext instead of TLSv1.3")


def test_steal_time_or_other_programs_load_invalidates_a_window() -> None:
    (steal,) = faults_of({}, used=spent(steal=0.051))
    assert steal == "steal: the host took 5.1 % of the cores, more than 5.0 %"
    (load,) = faults_of({}, used=spent(foreign=0.3))
    assert load == "load: other programs took 30 % of the cores, more than 10 %"


def test_the_limit_on_other_programs_load_allows_for_the_granularity_of_kernel_cpu_ticks() -> None:
    doubtful = dataclasses.replace(spent(foreign=0.3), foreign_error=0.21)
    assert faults_of({}, used=doubtful) == []
    sure = dataclasses.replace(doubtful, foreign_error=0.19)
    assert faults_of({}, used=sure) == [
        "load: other programs took 30 % of the cores, more than 29 %"
    ]


def test_sending_slightly_fewer_messages_than_the_offered_rate_is_valid() -> None:
    assert faults_of({"sent": 9_800, "completed": 9_800}) == []


def test_cpu_time_is_accounted_by_role_and_steal_and_other_load_by_core() -> None:
    tick = cpu.TICK_S
    stats = [
        cpu.ticks(STAT.format(user=100, idle=800, stolen=0), (0, 1)),
        cpu.ticks(STAT.format(user=160, idle=835, stolen=5), (0, 1)),
    ]
    assert stats[1].all - stats[0].all == 100
    assert stats[1].busy - stats[0].busy == 60
    begin, end = (
        cpu.Reading(at, {"generator": used, "broker": 7}, ticks)
        for at, used, ticks in zip((0, 10**9), (0, int(20e9 * tick)), stats, strict=True)
    )
    found = cpu.spent(begin, end)
    assert found.steal_share == 0.05
    assert found.foreign_share == pytest.approx(0.4)
    assert found.foreign_error == pytest.approx(3 * 0.5 / 10)
    assert found.cpu_s["gateway"] is None
    assert found.cpu_us_per(1_000)["generator"] == pytest.approx(20e6 * tick / 1_000)
    assert found.cpu_us_per(1_000)["broker"] == 0


def test_other_programs_load_is_averaged_over_several_short_windows() -> None:
    def short(steal: float = 0.0, foreign: float = 0.0) -> cpu.Spent:
        return dataclasses.replace(spent(steal=steal, foreign=foreign), ticks=10, foreign_error=0.5)

    calm = [short()] * 20
    assert faults_of({}, used=cpu.pooled([*calm, short(steal=0.1, foreign=0.4)])) == []
    assert faults_of({}, used=cpu.pooled([*calm, short(steal=0.3)]))[0].startswith("steal")
    assert faults_of({}, used=cpu.pooled([*calm, *[short(foreign=0.4)] * 10]))[0].startswith("load")


def test_a_proxy_on_its_own_core_does_not_add_to_the_servers_utilisation() -> None:
    shared = spent(broker_s=0.5)
    shared.cpu_s["server_proxy"] = 0.4
    apart = dataclasses.replace(shared, cores={**shared.cores, "server_proxy": 2})
    assert (shared.server_busy_share, apart.server_busy_share) == (0.9, 0.5)


def test_a_process_that_exits_during_a_window_counts_no_cpu_time() -> None:
    ticks = cpu.Ticks(0, 0, 0)
    begin = cpu.Reading(0, {"broker": 5_000}, ticks)
    found = cpu.spent(begin, cpu.Reading(1, {"broker": 0}, ticks))
    assert found.cpu_s["broker"] == 0


def test_only_a_measurement_disturbed_by_other_load_and_not_by_errors_may_be_repeated() -> None:
    starved = faults_of({}, delay_ns=9_000_000, used=spent(steal=0.3, foreign=0.3))
    assert len(starved) == 3
    assert validity.is_of_the_machine(starved)
    for changed in ({"errors": {"ConnectionLost": 2}}, {"negotiated": tls_settings.NEGOTIATED}):
        assert not validity.is_of_the_machine(faults_of(changed, used=spent(steal=0.3)))


def test_overload_errors_are_a_valid_result_in_open_loop_but_invalidate_a_closed_loop_window():
    overloaded = {"in_flight_capped": 9_000, "errors": {"Unsent": 3, "DeadlineExceeded": 1}}
    assert faults_of(overloaded) == []
    assert faults_of(overloaded, rate=None) == ["errors: DeadlineExceeded 1, Unsent 3"]


def test_late_sends_invalidate_a_window_unless_the_load_generators_core_is_saturated():
    assert faults_of({}, delay_ns=2_000_000) == []
    assert faults_of({}, delay_ns=2_100_000) == ["generator-bound: send delay p99 2.1 ms > 2 ms"]
    assert faults_of({}, delay_ns=2_100_000, used=spent(generator_s=0.95)) == []


def test_cpu_time_is_summed_over_hosts_and_utilisation_is_that_of_the_busiest_host():
    first, second = spent(0.2, broker_s=0.0), spent(0.7, foreign=0.3, broker_s=0.5)
    both = cpu.combined([first, second], seconds=1.0)
    assert both.cpu_us_per(1_000)["generator"] == pytest.approx(900)
    assert both.cpu_s["gateway"] is None
    assert (both.generator_busy_share, both.server_busy_share, both.foreign_share) == (
        0.7,
        0.5,
        0.3,
    )


def test_late_sends_in_an_overload_are_no_sign_of_other_work_on_the_machine() -> None:
    late = Window.of(window("tls", reasons=["generator-bound: send delay p99 9.6 ms > 2 ms"]))
    assert validity.is_disturbed(late)
    assert not validity.is_disturbed(late, ignores_late_sends=True)
    stolen = late.changed(reasons=[*late.reasons, "steal: 9 %"])
    assert validity.is_disturbed(stolen, ignores_late_sends=True)
