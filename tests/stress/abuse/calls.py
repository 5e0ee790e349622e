"""Attacks with requests and replies: forged replies, unread replies and floods of cancels."""

from __future__ import annotations

import contextlib
import operator
import socket
import threading
import time

from tests.abuse import wire
from tests.abuse.raw import Ended, Raw, Target, after_hello, connected
from tests.stress.abuse.cases import Case
from tests.stress.abuse.stage import cpu_s
from ztransport_bench.host import environment

FORGERS = 1_000
FORGED_EACH = 1_000
NEVER_READING = 2
ECHO_BYTES = 16 * 1024
STALL_S = 10.0
STALL_SLACK_S = 2.0
SAMPLE_S = 0.05
WINDOW_MIB, WATERMARK_MIB = 16, 1
CANCELS = 1_000_000
CANCELS_S_MAX = 45.0
CANCELS_AT_ONCE = 512
RUNNING_EVERY = 4
"""One batch of requests in this many is cancelled only after its handlers have started."""


def forged_replies(case: Case) -> None:
    """Replies forged on other connections never complete the server's call to a victim."""
    genuine = b"the victim's own reply"
    opening = wire.PREFACE + wire.hello(case.tls.cluster) + wire.subject(1, "call-back")
    with connected(case.tls) as victim:
        victim.send(opening + wire.request(1, wire.request_id(1, 0)))
        request = victim.expect(wire.REQUEST)
        replies = b"".join(
            wire.frame(wire.REPLY, b"forged", flags=wire.LAST, id=forged_id)
            for forged_id in range(request.id, request.id + FORGED_EACH + 1)
        )
        for _ in range(FORGERS):
            _forge(case.plain, replies)
        victim.send(wire.frame(wire.REPLY, genuine, flags=wire.LAST, id=request.id))
        reply = victim.expect(wire.REPLY).body
        victim.close_gracefully()
        victim.end()
    case.checks.note(f"{FORGERS * (FORGED_EACH + 1):,} forged")
    case.checks.exactly("wrong completions", int(reply != genuine), 0)
    case.checks.counted(case.closed(), unknown_ids=FORGERS)


def _forge(target: Target, replies: bytes) -> None:
    with after_hello(target) as raw:
        try:
            raw.send(replies)
            raw.end()
        except Ended:
            pass  # the server closed the connection before all forgeries were sent


def unread_replies(case: Case) -> None:
    """A peer that never reads its replies is reset after 10 s, and pins limited memory.

    The limit is one flow-control window of replies.
    """
    before = environment.resident_bytes(case.server.pid)
    raws = [after_hello(case.tls, "echo") for _ in range(NEVER_READING)]
    sent_at = [0.0] * NEVER_READING
    threads = [
        threading.Thread(target=_send_requests, args=(raw, sent_at, number))
        for number, raw in enumerate(raws)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    waited, peak = 0.0, before
    while case.closed()["slow_consumer"] < NEVER_READING and waited < 2 * STALL_S:
        peak = max(peak, environment.resident_bytes(case.server.pid))
        waited = time.monotonic() - min(sent_at)
        time.sleep(SAMPLE_S)
    reset = sum(raw.sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) != 0 for raw in raws)
    for raw in raws:
        raw.sock.close()
    case.checks.exactly("reset", reset, NEVER_READING)
    case.checks.at_most("cut off after", waited, STALL_S + STALL_SLACK_S, "s")
    rise = (peak - before) / 2**20
    case.checks.at_most("held", rise, (WINDOW_MIB + WATERMARK_MIB) * NEVER_READING, "MiB")
    case.checks.counted(case.closed(), slow_consumer=NEVER_READING)


def _send_requests(raw: Raw, sent_at: list[float], number: int) -> None:
    """Send requests until the request window is full or the server stops reading."""
    payload = bytes(ECHO_BYTES)
    # A small receive buffer makes the unread replies pile up in the server.
    raw.sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
    with contextlib.suppress(Ended, OSError):
        for slot in range(wire.REQUEST_WINDOW - 1):
            raw.send(wire.request(1, wire.request_id(slot + 1, slot), payload))
            sent_at[number] = time.monotonic()


def cancel_flood(case: Case) -> None:
    """A million cancelled requests never run more handlers at once than the request window."""
    began, cpu_began, done = time.monotonic(), cpu_s(case.server), 0
    with after_hello(case.plain, "sleep") as raw:
        while done < CANCELS and time.monotonic() - began < CANCELS_S_MAX:
            at_once = done // CANCELS_AT_ONCE % RUNNING_EVERY != 0
            _open_and_cancel(raw, done, at_once=at_once)
            done += CANCELS_AT_ONCE
        raw.close_gracefully()
        raw.end()
    status = case.server.status()
    spent = cpu_s(case.server) - cpu_began
    case.checks.note(f"{done:,} cancels, {spent / done * 1e6:.0f} CPU-µs each")
    case.checks.at_most("live at once", status["live_max"], wire.REQUEST_WINDOW, "handlers")
    case.checks.exactly("left", status["live"], 0)
    _over_the_window(case)


def _open_and_cancel(raw: Raw, done: int, *, at_once: bool) -> None:
    """Send a batch of requests and cancel them: in the same write with ``at_once``, else later."""
    ids = [wire.request_id(done + slot + 1, slot) for slot in range(CANCELS_AT_ONCE)]
    opens = [wire.request(1, id_) for id_ in ids]
    cancels = [wire.frame(wire.CANCEL, id=id_) for id_ in ids]
    if at_once:
        raw.send(b"".join(map(operator.add, opens, cancels)))
    else:
        raw.send(b"".join(opens) + wire.frame(wire.PING, bytes(8)))
        raw.expect(wire.PONG)
        raw.send(b"".join(cancels))
    for _ in range(CANCELS_AT_ONCE):
        raw.expect(wire.FAULT)


def _over_the_window(case: Case) -> None:
    """Reuse the slots of unanswered requests, exceeding the window; the server must disconnect."""
    with after_hello(case.plain, "sleep") as raw:
        count = 2 * wire.REQUEST_WINDOW
        ids = [wire.request_id(n + 1, n % wire.REQUEST_WINDOW) for n in range(count)]
        try:
            raw.send(b"".join(wire.request(1, id_) for id_ in ids))
            case.checks.note(f"without waiting: {raw.end()}")
        except Ended as ended:
            case.checks.note(f"without waiting: {ended}")
    live_max = case.server.status()["live_max"]
    case.checks.at_most("live at once", live_max, wire.REQUEST_WINDOW, "handlers")
    case.checks.counted(case.closed(), over_window=1)
