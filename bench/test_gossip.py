"""Times gossip's codec from Python, on a ping: the usual datagram of an idle member."""

from __future__ import annotations

import itertools
import secrets
from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

import pytest

from ztransport import gossip

if TYPE_CHECKING:
    from pytest_benchmark.fixture import BenchmarkFixture

T = TypeVar("T")

# Rounds are shorter than the scheduler's time slice, so other programs disturb few of them.
ROUNDS = 300
CALLS_PER_ROUND = 50
MESSAGES = [gossip.Ping(seq=7, digest=0x0123_4567_89AB_CDEF)]
BODY = gossip.encode(MESSAGES)
KEY = secrets.token_bytes(32)
COUNTERS = itertools.count(1)


@pytest.fixture(autouse=True)
def _require_pytest_benchmark(pytestconfig: pytest.Config) -> None:
    if pytestconfig.getoption("benchmark_skip", None) is None:
        pytest.skip("needs the plugin pytest-benchmark")


def time_calls(benchmark: BenchmarkFixture, function: Callable[[], T]) -> T:
    """Add a function's time to the codec's table, and return its result."""
    benchmark.group = "gossip codec, one ping"
    return benchmark.pedantic(function, rounds=ROUNDS, iterations=CALLS_PER_ROUND, warmup_rounds=1)


def seal_ping() -> bytes:
    """Seal the ping with the default cipher and a new counter."""
    return gossip.seal(BODY, key=KEY, cluster="demo", sender=1, counter=next(COUNTERS), receiver=2)


def open_ping(datagram: bytes) -> gossip.Opened:
    """Open a datagram of `seal_ping` as its receiver."""
    return gossip.open(datagram, key=KEY, cluster="demo", receiver=2)


def test_encode(benchmark: BenchmarkFixture) -> None:
    """The encoded body decodes to the ping."""
    body = time_calls(benchmark, lambda: gossip.encode(MESSAGES))
    assert gossip.decode(body) == MESSAGES


def test_seal(benchmark: BenchmarkFixture) -> None:
    """The datagram hides the body, and its receiver can open it."""
    datagram = time_calls(benchmark, seal_ping)
    assert BODY not in datagram
    assert open_ping(datagram).body == BODY


def test_open(benchmark: BenchmarkFixture) -> None:
    """Opening returns the body that was sealed."""
    datagram = seal_ping()
    opened = time_calls(benchmark, lambda: open_ping(datagram))
    assert opened.body == BODY


def test_decode(benchmark: BenchmarkFixture) -> None:
    """Decoding returns the ping."""
    assert time_calls(benchmark, lambda: gossip.decode(BODY)) == MESSAGES
