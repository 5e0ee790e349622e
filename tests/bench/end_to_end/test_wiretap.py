"""`bench wiretap`: in every variant, plaintext hops are readable and TLS hops are not."""

from __future__ import annotations

import pytest

from ztransport_bench import proxies
from ztransport_bench.cli import wiretap
from ztransport_bench.plan import variants

TOOLS, MISSING = proxies.found()


def test_a_wiretap_expects_to_see_its_marker_payload_on_plaintext_hops_and_never_on_tls_hops() -> (
    None
):
    marker = b"marker-0"
    clear = wiretap.Tap("plain", "a", "plain", bytearray(b"x" + marker), bytearray(marker))
    one_way = wiretap.Tap("plain", "a", "plain", bytearray(marker), bytearray())
    hidden = wiretap.Tap("tls", "a", "tls", bytearray(b"\x16\x03\x01.."), bytearray(b"\x16\x03"))
    leaking = wiretap.Tap("tls", "a", "tls", bytearray(b"\x16\x03" + marker), bytearray())
    verdicts = [tap.is_as_expected(marker) for tap in (clear, one_way, hidden, leaking)]
    assert verdicts == [True, False, True, False]
    assert "NO" in wiretap.table([leaking], marker)


@pytest.mark.slow
@pytest.mark.parametrize("name", [one.name for one in wiretap.possible(proxies.KINDS)])
def test_plain_hops_can_be_read_and_tls_hops_cannot(name: str) -> None:
    variant = variants.VARIANTS[name]
    if variant.proxy in MISSING:
        pytest.skip(MISSING[variant.proxy])
    assert variant in wiretap.possible(TOOLS)
    taps, marker = wiretap.prove([variant])
    assert all(tap.is_as_expected(marker) for tap in taps), wiretap.table(taps, marker)
    clear = {tap.hop for tap in taps if tap.is_clear(marker)}
    every = {"client – broker"} if variant.proxy is None else {"client – proxy", "proxy – broker"}
    hidden = {"client – broker", "client – proxy"} if variant.dialled != "plain" else set()
    assert clear == every - hidden
    assert {tap.hop for tap in taps} - every == (
        {"proxy – proxy"} if variant.encrypts_between_proxies else set()
    )
