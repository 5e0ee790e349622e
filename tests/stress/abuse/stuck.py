"""Measures how stuck handshakes affect the latency of an established client."""

from __future__ import annotations

import socket
import ssl
import statistics
import time
from collections.abc import Callable

from tests.abuse import wire, zeebe_wire
from tests.abuse.raw import Raw, Target, dial
from tests.stress.abuse.cases import P99_FACTOR_MAX, Case
from tests.stress.abuse.handshakes import client_hello
from tests.stress.abuse.socket_group import SocketGroup

STUCK = 500
WINDOW_S = 0.5
HELLO_TIMEOUT_MS = 10_000
"""Longer than the default, so that no stuck handshake times out before all have been opened."""
ROUNDS = 3
CALLS_EVERY_S = 0.001
POLL_S = 0.05


def _after_sending(sock: socket.socket, data: bytes) -> socket.socket:
    sock.sendall(data)
    return sock


def _kinds(case: Case) -> dict[str, Callable[[], socket.socket]]:
    """Return a function for each way to stall a handshake, which opens one such socket."""
    hello, preamble = client_hello(case.tls), zeebe_wire.handshake(case.zeebe.cluster)
    native, foreign = case.tls.context(), case.zeebe.context(())
    return {
        "TCP alone": lambda: dial(case.tls),
        "half a ClientHello": lambda: _after_sending(dial(case.tls), hello[: len(hello) // 2]),
        "TLS without HELLO": lambda: _after_tls(case.tls, native).sock,
        "half a preface": lambda: _after_sending(dial(case.plain), wire.PREFACE[:4]),
        "half a preface, permissive listener": lambda: _after_sending(
            dial(case.server.permissive), wire.PREFACE[:4]
        ),
        "half a Zeebe handshake": lambda: _after_sending(dial(case.zeebe_plain), preamble[:3]),
        "half a Zeebe handshake inside TLS": lambda: _half_behind_tls(case, foreign, preamble),
    }


def _after_tls(target: Target, context: ssl.SSLContext | None) -> Raw:
    raw = Raw(dial(target), context)
    raw.handshake()
    return raw


def _half_behind_tls(case: Case, context: ssl.SSLContext | None, preamble: bytes) -> socket.socket:
    raw = _after_tls(case.zeebe, context)
    raw.send(preamble[:3])
    return raw.sock


def stuck_handshakes(case: Case) -> None:
    """500 stuck handshakes of any kind at most triple an established client's p99 latency."""
    for name, begin in _kinds(case).items():
        quiet, during = [], []
        for _ in range(ROUNDS):
            quiet.append(_p99_ms(case))
            during.append(_p99_while_stuck(case, begin))
        before, while_stuck = statistics.median(quiet), statistics.median(during)
        text = f"{name}: p99 {while_stuck:.2f} ms (quiet {before:.2f})"
        case.checks.check(text, while_stuck <= P99_FACTOR_MAX * before)


def _p99_ms(case: Case) -> float:
    case.control.take_window()
    time.sleep(WINDOW_S)
    return float(case.control.take_window()["p99_ms"])


def _p99_while_stuck(case: Case, begin: Callable[[], socket.socket]) -> float:
    sockets = SocketGroup()
    for _ in range(STUCK):
        sockets.add(begin())
    found = _p99_ms(case)
    stuck = case.server.status()["handshaking"]
    if stuck < STUCK:
        case.checks.check(f"only {stuck} were stuck", met=False)
    sockets.close()
    while case.server.status()["handshaking"]:
        time.sleep(POLL_S)
    return found
