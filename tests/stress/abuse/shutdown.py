"""Stops a server in the middle of each of several attacks."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from dataclasses import replace

from tests.abuse import wire
from tests.abuse.raw import Ended, after_hello, connected, dial
from tests.stress.abuse.cases import Case
from tests.stress.abuse.stage import Server, Stage

SHUTDOWN_S_MAX = 6.0
EACH = 50
FLOOD_S = 8.0
ECHO_BYTES = 16 * 1024
Attack = Callable[[Stage, Server, ExitStack], object]


def _nothing(_stage: Stage, _server: Server, _held: ExitStack) -> None:
    """Do not attack, to measure the shutdown of an idle server for comparison."""


def _silent(_stage: Stage, server: Server, held: ExitStack) -> None:
    for _ in range(EACH):
        held.enter_context(dial(server.tls))


def _without_hello(_stage: Stage, server: Server, held: ExitStack) -> None:
    for _ in range(EACH):
        held.enter_context(connected(server.tls))


def _never_reading(_stage: Stage, server: Server, held: ExitStack) -> None:
    """Connect peers that send many requests and read nothing, not even the GOAWAY."""
    for _ in range(4):
        raw = held.enter_context(after_hello(server.tls, "echo"))
        raw.sock.settimeout(0.2)
        try:
            for number in range(wire.REQUEST_WINDOW - 1):
                raw.send(wire.request(1, wire.request_id(number + 1, number), bytes(ECHO_BYTES)))
        except (Ended, OSError):
            continue


def _running(_stage: Stage, server: Server, held: ExitStack) -> None:
    """Start handlers that never return."""
    for _ in range(EACH):
        held.enter_context(after_hello(server.tls, "sleep")).send(
            wire.request(1, wire.request_id(1, 0))
        )


def _unfinished(_stage: Stage, server: Server, held: ExitStack) -> None:
    for _ in range(EACH):
        raw = held.enter_context(after_hello(server.tls, "sink"))
        raw.send(wire.first_fragment(1, wire.request_id(1, 0), wire.MESSAGE_BYTES_MAX, bytes(4096)))


def _flooding(stage: Stage, server: Server, _held: ExitStack) -> None:
    stage.flood(server.tls, FLOOD_S)


def _calling(stage: Stage, server: Server, _held: ExitStack) -> None:
    stage.client("control", replace(stage.client_setup(server), callers=16))


ATTACKS: dict[str, Attack] = {
    "idle": _nothing,
    "silent sockets": _silent,
    "no HELLO": _without_hello,
    "peers that never read": _never_reading,
    "handlers that never return": _running,
    "unfinished messages": _unfinished,
    "handshake flood": _flooding,
    "honest load": _calling,
}


def shutdown_under_attack(case: Case) -> None:
    """A server that is stopped during an attack exits with status 0 within 6 s, and silently."""
    for name, attack in ATTACKS.items():
        server = case.stage.server()
        with ExitStack() as held:
            attack(case.stage, server, held)
            seconds, code = server.stop()
        met = code == 0 and seconds <= SHUTDOWN_S_MAX
        case.checks.check(f"{name}: {seconds:.1f} s, exit {code}", met)
        stderr = server.stderr().strip()
        case.checks.check(
            f"stderr {stderr.splitlines()[-1][:80]}" if stderr else "quiet", not stderr
        )
