"""Attacks with sockets: silent ones, too many of them, and connections that break."""

from __future__ import annotations

import contextlib
import signal
import socket
import statistics
import threading
import time
from collections.abc import Sequence
from dataclasses import replace

import trio

import ztransport as zt
from tests.abuse import wire
from tests.abuse.raw import HOST, Ended, Raw, Target, after_hello, dial
from tests.stress.abuse.cases import Case
from tests.stress.abuse.server import CLUSTER
from tests.stress.abuse.socket_group import SocketGroup, source

SILENT = 2_000
SILENT_PER_SOURCE = 1_000
HANDSHAKE_S_MAX = 5.5
HALF_OPEN = 5_000
HALF_OPEN_PER_HONEST = 50
HONEST_MS_MAX = 250.0
DESCRIPTORS_MAX = 256
TOO_MANY = 400
RESUME_S_MAX = 1.0
EXHAUST_S_MAX = 5.0
RESETS = 10_000
RESETS_BY_LISTENER = 100
SILENCE_S_MAX = 15.0
SILENCE_SLACK_S = 1.0
OWN_DEADLINE_S = 1.0
OWN_DEADLINE_SLACK_S = 0.25
REPLIES = 200
POLL_S = 0.1


def silent_sockets(case: Case) -> None:
    """Sockets that connect and send nothing are all closed at the handshake timeout."""
    hold_silent_sockets(case, [case.tls])


def hold_silent_sockets(case: Case, targets: Sequence[Target]) -> None:
    """Open silent sockets, spread over the listeners, and check that the server closes them."""
    sockets = SocketGroup()
    for number in range(SILENT):
        sockets.add(dial(targets[number % len(targets)], source(number // SILENT_PER_SOURCE)))
    sockets.wait(HANDSHAKE_S_MAX * 2)
    case.checks.exactly("gone", len(sockets.ages_s), SILENT)
    case.checks.at_most("last after", max(sockets.ages_s, default=0), HANDSHAKE_S_MAX, "s")
    case.checks.counted(case.closed(), handshake_timeout=SILENT)
    sockets.close()


def _honest_ms(target: Target, from_address: str) -> float:
    begin = time.perf_counter()
    with after_hello(target, "echo", source=from_address) as raw:
        raw.send(wire.request(1, wire.request_id(1, 0), b"honest"))
        assert raw.expect(wire.REPLY).body == b"honest"
        elapsed = (time.perf_counter() - begin) * 1e3
        raw.close_gracefully()
        raw.end()
    return elapsed


def half_open_flood(case: Case) -> None:
    """Honest clients connect promptly while another address floods the server with idle sockets."""
    sockets, waits = SocketGroup(), []
    for number in range(HALF_OPEN):
        sockets.add(dial(case.tls, source(0)))
        if number % HALF_OPEN_PER_HONEST == 0:
            waits.append(_honest_ms(case.tls, source(1)))
    handshaking = case.server.status()["handshaking"]
    limit = zt.Limits().handshakes_max
    case.checks.check(f"{handshaking} pending of {HALF_OPEN}", handshaking <= limit)
    p99 = statistics.quantiles(waits, n=100)[-1]
    case.checks.at_most(f"{len(waits)} honest newcomers p99", p99, HONEST_MS_MAX, "ms")
    sockets.close()
    closed = case.closed()
    refused = closed["handshakes_max"] + closed["handshakes_per_source_max"]
    case.checks.check(f"{refused} turned away", refused >= HALF_OPEN - limit)


def descriptor_exhaustion(case: Case) -> None:
    """A server that ran out of file descriptors accepts again within 1 s of freeing some."""
    sockets = SocketGroup()
    for number in range(TOO_MANY):
        sockets.add(dial(case.tls, source(number)))
    begin = time.monotonic()
    while not case.closed()["accept_paused"] and time.monotonic() - begin < EXHAUST_S_MAX:
        time.sleep(POLL_S)
    held = case.server.descriptors()
    case.checks.check(f"{held} of {DESCRIPTORS_MAX} descriptors", held >= DESCRIPTORS_MAX - 2)
    sockets.close()
    begin = time.monotonic()
    _honest_ms(case.tls, source(0))
    case.checks.at_most("accepts again after", time.monotonic() - begin, RESUME_S_MAX, "s")
    case.checks.counted(case.closed(), accept_paused=1)


def mid_frame_resets(case: Case) -> None:
    """TCP resets in the middle of a frame, from either side, leave no handler or call hanging."""
    half = wire.request(1, wire.request_id(2, 1), bytes(100))[:50]
    begun = wire.request(1, wire.request_id(1, 0)) + half
    opening = wire.PREFACE + wire.hello(CLUSTER) + wire.subject(1, "sleep")
    for number in range(RESETS):
        raw = Raw(dial(case.plain), None)
        raw.send(opening + begun)
        if number % 2:
            raw.expect(wire.HELLO)  # so that the reset comes after the server has read the request
        raw.reset()
    case.checks.note(f"{RESETS} resets")
    lost, longest = trio.run(_calls_that_are_reset)
    case.checks.exactly(f"of {RESETS_BY_LISTENER} calls ConnectionLost", lost, RESETS_BY_LISTENER)
    case.checks.at_most("slowest", longest, 1.0, "s")
    live = _handlers_left(case)
    case.checks.exactly("handlers left", live, 0)


def _handlers_left(case: Case) -> int:
    begin = time.monotonic()
    while (live := int(case.server.status()["live"])) and time.monotonic() - begin < EXHAUST_S_MAX:
        time.sleep(POLL_S)
    return live


async def _calls_that_are_reset() -> tuple[int, float]:
    lost, longest = 0, 0.0
    with socket.create_server((HOST, 0)) as listener:
        address = f"{HOST}:{listener.getsockname()[1]}"
        threading.Thread(target=_reset_all, args=(listener,), daemon=True).start()
        async with zt.open_node(None, cluster=CLUSTER, node_id="caller", tls=None) as node:
            peer = await node.connect(address)
            for _ in range(RESETS_BY_LISTENER):
                begin = time.monotonic()
                try:
                    await peer.request("echo", b"", timeout=5.0)
                except zt.ConnectionLost:
                    lost += 1
                longest = max(longest, time.monotonic() - begin)
        listener.shutdown(socket.SHUT_RDWR)
    return lost, longest


def _reset_all(listener: socket.socket) -> None:
    """Act as a server that resets each connection in the middle of its first reply."""
    while True:
        try:
            sock, _ = listener.accept()
        except OSError:
            return
        with contextlib.suppress(
            Ended
        ):  # the calling node abandons its last reconnect when it exits
            _reset_in_reply(Raw(sock, None))


def _reset_in_reply(raw: Raw) -> None:
    preface = raw.sock.recv(len(wire.PREFACE), socket.MSG_WAITALL)
    assert preface in (wire.PREFACE, b"")
    raw.send(wire.hello(CLUSTER))
    request = raw.expect(wire.REQUEST)
    raw.send(wire.frame(wire.REPLY, bytes(100), flags=wire.LAST, id=request.id)[:50])
    raw.reset()


def frozen_peers(case: Case) -> None:
    """Keepalive detects a frozen client, and calls to a frozen server end at their deadline."""
    victim = case.stage.server()
    setup = replace(case.stage.client_setup(victim), timeout_s=OWN_DEADLINE_S, interval_s=0.1)
    caller = case.stage.client("control", setup)
    frozen_client = case.stage.client("control", case.stage.client_setup(case.server))
    caller.take_window()
    frozen_client.send(signal.SIGSTOP)
    victim.send(signal.SIGSTOP)
    begin = time.monotonic()
    limit = SILENCE_S_MAX + SILENCE_SLACK_S
    while not case.closed()["peer_silent"] and time.monotonic() - begin < limit:
        time.sleep(POLL_S)
    case.checks.at_most("silence found after", time.monotonic() - begin, limit, "s")
    case.checks.counted(case.closed(), peer_silent=1)
    failed = caller.take_window()
    typed = set(failed["errors"]) <= {"DeadlineExceeded", "ConnectionLost"}
    case.checks.check(f"calls to the frozen server: {failed['errors']}", typed and failed["errors"])
    limit = OWN_DEADLINE_S + OWN_DEADLINE_SLACK_S
    case.checks.at_most("their slowest", failed["slowest_error_s"], limit, "s")


def half_close(case: Case) -> None:
    """A client that closes its write half still receives all outstanding replies."""
    request = b"".join(
        wire.request(1, wire.request_id(number + 1, number), b"late") for number in range(REPLIES)
    )
    for name, target, clean in (
        ("TLS", case.tls, "close_notify"),
        ("plain", case.plain, "end of stream"),
    ):
        with after_hello(target, "nap") as raw:
            raw.send(request)
            raw.close_gracefully()
            replies = sum(raw.expect(wire.REPLY).body == b"late" for _ in range(REPLIES))
            end = raw.end()
        case.checks.exactly(f"{name} replies", replies, REPLIES)
        case.checks.exactly("then", end, clean)
    case.checks.counted(case.closed(), closed_in_order=2)
