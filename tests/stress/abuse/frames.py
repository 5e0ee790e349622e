"""Attacks with frames that are truncated, oversized, slow, useless, unknown or never finished."""

from __future__ import annotations

import contextlib
import random
import socket
import struct
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import accumulate

from tests.abuse import wire
from tests.abuse.raw import Ended, Raw, Target, after_hello
from tests.stress.abuse.cases import Case
from tests.stress.abuse.socket_group import SocketGroup
from tests.stress.abuse.stage import cpu_s
from ztransport_bench.host import environment

ATTEMPTS = 100
HEADER_RISE_KIB_MAX = 64
DRIPPING = 32
GRACE_S = 10.0
GRACE_SLACK_S = 2.0
NO_OP_COUNT = 1_000_000
NO_OP_BATCH = 10_000
CPU_S_MAX = 1.0
# Their first fragments keep the connection below its minimum rate for the grace period.
UNFINISHED = 8
UNFINISHED_TOTAL_BYTES = 1024 * 1024
GARBAGE = 300
GARBAGE_BYTES = 4_096
RESERVED_FLAG = 0x80


def tls_truncation(case: Case) -> None:
    """A TCP FIN without TLS close_notify, at any byte, never counts as a graceful close."""
    requests = [wire.request(1, wire.request_id(n, n), b"cut") for n in (1, 2, 3)]
    truncate_tls(case, partial(after_hello, case.tls, "tally"), requests)


def truncate_tls(case: Case, connect: Callable[[], Raw], requests: list[bytes]) -> int:
    """Truncate TLS connections at every byte of the requests; each must count as a lost connection.

    Returns the number of connections.
    """
    cuts = truncate_everywhere(case, connect, requests)
    closed = case.closed()
    case.checks.exactly(f"of {cuts} TLS cuts clean", closed["closed_in_order"], 0)
    case.checks.counted(closed, connection_lost=cuts)
    return cuts


def truncate_everywhere(case: Case, connect: Callable[[], Raw], requests: list[bytes]) -> int:
    """Send every prefix of the requests on its own connection; return the number of connections.

    Exactly the requests that were sent completely must reach the `tally` handler.
    """
    tally_before, cut, complete, length = case.server.status()["tally"], 0, 0, 0
    while cut <= length:
        with connect() as raw:
            records = [raw.seal(request) for request in requests]
            length = sum(map(len, records))
            raw.sock.sendall(b"".join(records)[:cut])
            raw.sock.shutdown(socket.SHUT_WR)
            raw.end()
        complete += sum(end <= cut for end in accumulate(map(len, records)))
        cut += 1
    delivered = case.server.status()["tally"] - tally_before
    case.checks.exactly("delivered", delivered, complete)
    return cut


def _header(length: int) -> bytes:
    return wire.HEADER.pack(length, wire.REQUEST, wire.LAST, 1, wire.request_id(1, 0))


LENGTHS = {
    "2^32-1": _header(2**32 - 1),
    "2^31": _header(2**31),
    "limit+1": _header(wire.FRAME_BODY_BYTES_MAX + 1),
    "0": _header(0),
    "total 2^32-1": wire.first_fragment(1, wire.request_id(1, 0), 2**32 - 1, bytes(4096)),
    "total limit+1": wire.first_fragment(
        1, wire.request_id(1, 0), wire.MESSAGE_BYTES_MAX + 1, bytes(4096)
    ),
}


def illegal_lengths(case: Case) -> None:
    """An illegal length is refused from the header alone, without allocating memory for it."""
    for name, data in LENGTHS.items():
        raws = [after_hello(case.tls, "sink") for _ in range(ATTEMPTS)]
        before = environment.resident_bytes(case.server.pid)
        for raw in raws:
            raw.send(data)
        ends = Counter(raw.end() for raw in raws)
        rise = (environment.resident_bytes(case.server.pid) - before) / 1024 / ATTEMPTS
        for raw in raws:
            raw.sock.close()
        reasons = ", ".join(ends)
        case.checks.check(f"{name}: {reasons}", all(end.startswith("fault") for end in ends))
        case.checks.check(f"{rise:+.0f} KiB", rise <= HEADER_RISE_KIB_MAX)
    case.checks.check("limit accepted", _accepts_limits(case.tls))


def _accepts_limits(target: Target) -> bool:
    """Return whether a message of the maximum size, in fragments of the maximum size, is served."""
    payload = bytes(wire.MESSAGE_BYTES_MAX)
    step, id_ = wire.FRAGMENT_BYTES_MAX, wire.request_id(1, 0)
    with after_hello(target, "sink") as raw:
        raw.send(wire.first_fragment(1, id_, len(payload), payload[:step]))
        for at in range(step, len(payload), step):
            last = wire.LAST if at + step >= len(payload) else 0
            flags = wire.CONTINUED | last
            raw.send(wire.frame(wire.REQUEST, payload[at : at + step], flags=flags, id=id_))
        has_replied = raw.expect(wire.REPLY).id == id_
        raw.close_gracefully()
        raw.end()
    return has_replied


def slow_frames(case: Case) -> None:
    """Peers that send one byte a second of a frame or a 4 MiB message are closed within 12 s."""
    sockets, raws = SocketGroup(), []
    for number in range(DRIPPING):
        raw = after_hello(case.tls, "sink")
        raw.send(
            wire.HEADER.pack(64 * 1024, wire.REQUEST, wire.LAST, 1, wire.request_id(1, 0))
            if number % 2
            else wire.first_fragment(1, wire.request_id(1, 0), wire.MESSAGE_BYTES_MAX, bytes(4096))
        )
        raws.append(raw)
        sockets.add(raw.sock)
    before = environment.resident_bytes(case.server.pid)

    def drip(_: int) -> None:
        for raw in raws:
            try:
                raw.send(b"\0")
            except (Ended, OSError):
                continue

    sockets.wait(2 * GRACE_S, drip)
    rise = (environment.resident_bytes(case.server.pid) - before) / 1024 / DRIPPING
    limit = GRACE_S + GRACE_SLACK_S
    case.checks.exactly("gone", len(sockets.ages_s), DRIPPING)
    case.checks.at_most("last after", max(sockets.ages_s, default=0), limit, "s")
    case.checks.at_most("held", rise, HEADER_RISE_KIB_MAX, "KiB each")
    case.checks.counted(case.closed(), slow_frame=DRIPPING)
    sockets.close()


NO_OP_FRAMES: dict[str, bytes] = {
    "skippable": wire.frame(wire.SKIPPABLE_MIN),
    "PING": wire.frame(wire.PING, bytes(8)),
    "PONG": wire.frame(wire.PONG, bytes(8)),
    "CANCEL": wire.frame(wire.CANCEL, id=wire.request_id(1, 0)),
    "same CREDIT": wire.frame(wire.CREDIT, bytes(16), id=2),
}


def no_op_flood(case: Case) -> None:
    """A flood of frames that have no effect closes its connection and costs little CPU time."""
    begin = cpu_s(case.server)
    for name, data in NO_OP_FRAMES.items():
        with after_hello(case.plain, "sink") as raw:
            raw.sock.settimeout(GRACE_S)
            sent = _send_all(raw, data * NO_OP_BATCH, NO_OP_COUNT // NO_OP_BATCH)
            end = _end_of(raw)
        case.checks.check(f"{name} stopped: {end}", sent < NO_OP_COUNT // NO_OP_BATCH)
    closed = case.closed()
    stopped = closed["flood"] + closed["unknown_ids"]
    case.checks.exactly(f"{dict(closed)}", stopped, len(NO_OP_FRAMES))
    case.checks.at_most("server", cpu_s(case.server) - begin, CPU_S_MAX, "CPU-s")


def _send_all(raw: Raw, batch: bytes, times: int) -> int:
    """Send a batch up to ``times`` times. Return how many the server let through."""
    for done in range(times):
        try:
            raw.send(batch)
        except (Ended, OSError):
            return done
    return times


def _end_of(raw: Raw) -> str:
    try:
        return raw.end()
    except TimeoutError:
        return "no end"


ALLOWED_FLAGS = {
    wire.REQUEST: wire.LAST | wire.METADATA | wire.CONTINUED,
    wire.REPLY: wire.LAST | wire.CONTINUED,
    wire.SEND: wire.LAST | wire.METADATA | wire.CONTINUED,
    wire.STREAM_OPEN: wire.LAST | wire.METADATA,
    wire.STREAM_DATA: wire.LAST | wire.CONTINUED,
    wire.CONFIRM: wire.LAST,
}


def _headers() -> Iterator[tuple[int, int]]:
    """Yield every frame type without flags, and every defined type with every flag byte."""
    yield from ((kind, 0) for kind in range(256))
    yield from (
        (kind, flags) for kind in range(wire.HELLO, wire.BLOCKED + 1) for flags in range(256)
    )


def _must_end(kind: int, flags: int) -> bool:
    """Return whether the protocol (clause W-6) makes an empty frame with this header fatal."""
    if kind >= wire.SKIPPABLE_MIN:
        return False
    if kind == 0 or kind > wire.BLOCKED or kind == wire.HELLO:
        return True
    return bool(flags & ~ALLOWED_FLAGS.get(kind, 0))


def unknown_frame_types(case: Case) -> None:
    """Skippable frame types are ignored; other unknown types and undefined flags are fatal."""
    wrong, tried = [], 0
    for kind, flags in _headers():
        with after_hello(case.plain) as raw:
            raw.send(wire.frame(kind, flags=flags) + wire.frame(wire.PING, bytes(8)))
            try:
                raw.expect(wire.PONG)
                ended = False
                raw.close_gracefully()
            except Ended:
                ended = True
        tried += 1
        if (_must_end(kind, flags) and not ended) or (kind >= wire.SKIPPABLE_MIN and ended):
            wrong.append((kind, flags))
    case.checks.exactly(f"of {tried:,} headers wrong", len(wrong), 0)
    if wrong:
        case.checks.note(f"first {wrong[0]}")


def unfinished_fragments(case: Case) -> None:
    """Fragmented messages that stall, announce too much or lack a first fragment are cut off."""
    with after_hello(case.tls, "sink") as raw, after_hello(case.tls, "sink") as greedy:
        before, began = environment.resident_bytes(case.server.pid), time.monotonic()
        raw.send(_first_fragments(UNFINISHED, UNFINISHED_TOTAL_BYTES))
        raw.send(
            wire.frame(wire.REQUEST, bytes(4096), flags=wire.CONTINUED, id=wire.request_id(1, 0))
        )
        with contextlib.suppress(Ended):  # the server may disconnect before all fragments are sent
            greedy.send(_first_fragments(wire.REQUEST_WINDOW, wire.MESSAGE_BYTES_MAX))
        case.checks.note(f"too much: {greedy.end()}")
        end = raw.end()
        case.checks.at_most(f"{end} after", time.monotonic() - began, GRACE_S + GRACE_SLACK_S, "s")
        rise = environment.resident_bytes(case.server.pid) - before
    limit = UNFINISHED * UNFINISHED_TOTAL_BYTES / 2**20
    case.checks.at_most("held", rise / 2**20, limit, "MiB")
    with after_hello(case.tls, "sink") as gap:
        gap.send(wire.frame(wire.SEND, bytes(4096), flags=wire.CONTINUED, subject=1))
        case.checks.note(f"a gap: {gap.end()}")
    closed = case.closed()
    capped = closed["assembly_full"] + closed["over_window"]
    case.checks.exactly("capped", capped, 1)
    case.checks.counted(closed, slow_frame=1, bad_frame=1)


def _first_fragments(count: int, total: int) -> bytes:
    ids = (wire.request_id(number + 1, number) for number in range(count))
    return b"".join(wire.first_fragment(1, id_, total, bytes(4096)) for id_ in ids)


def garbage_frames(case: Case) -> None:
    """Random bytes and malformed frames after a valid HELLO do not harm the server."""
    rng = random.Random(case.seed)
    makers: tuple[Callable[[random.Random], bytes], ...] = (
        lambda rng: rng.randbytes(GARBAGE_BYTES),
        _mangled,
    )
    ends: Counter[str] = Counter()
    for number in range(GARBAGE):
        with after_hello(case.tls, "echo") as raw:
            raw.send(makers[number % len(makers)](rng))
            raw.sock.shutdown(socket.SHUT_WR)  # else the server may wait for the rest of a frame
            ends[_end_of(raw)] += 1
    case.checks.check(f"{GARBAGE} connections ended: {dict(ends)}", "no end" not in ends)


def _mangled(rng: random.Random) -> bytes:
    """Return frames with a correct length, and a random type, flags, subject, id and body."""
    return b"".join(
        struct.pack(
            "<IBBHQ",
            (length := rng.randrange(64)),
            rng.randrange(1, 16),
            rng.choice((0, wire.LAST, wire.METADATA, wire.CONTINUED, RESERVED_FLAG)),
            rng.randrange(3),
            rng.randrange(1 << 20),
        )
        + rng.randbytes(length)
        for _ in range(64)
    )
