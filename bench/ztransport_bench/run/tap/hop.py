"""Finds a hop's security from its captured bytes, which can differ from the configured one."""

from __future__ import annotations

from dataclasses import dataclass, field

from ztransport_bench.host.tcp_relay import Recorder
from ztransport_bench.plan.variants import MTLS, PLAIN, TLS
from ztransport_bench.run.tap.capture import APPLICATION_RECORD, HEADER_BYTES, Records, Tap

__all__ = ["Capture"]

HANDSHAKE_RECORD = b"\x16\x03"
FINISHED_BYTES_MAX = 128
"""A client's first encrypted record is its Finished message, of about 50 bytes, unless it begins
with a certificate of several hundred (RFC 8446 section 2).
"""


@dataclass(slots=True)
class Capture:
    """The bytes of each connection of one hop: towards the server, and back."""

    connections: list[tuple[bytearray, bytearray]] = field(default_factory=list)

    def recorders(self) -> tuple[Recorder, Recorder]:
        """Begin to record another connection."""
        towards, back = bytearray(), bytearray()
        self.connections.append((towards, back))
        return towards.extend, back.extend

    @property
    def has_traffic(self) -> bool:
        """Whether the server has replied on any connection."""
        return any(back for _, back in self.connections)

    def found(self, payload: bytes) -> dict[str, object]:
        """Describe the hop: its security, whether `payload` is readable, and TLS's parameters."""
        used = [(bytes(towards), bytes(back)) for towards, back in self.connections if back]
        facts = {"payload_visible": any(payload in one for two in used for one in two)}
        if not used or not all(towards.startswith(HANDSHAKE_RECORD) for towards, _ in used):
            return {"security": PLAIN, **facts}
        # The check that a proxy listens makes it dial, and then abandon the handshake.
        used = [two for two in used if max(_sealed_sizes(two[0])) > len(payload)] or used
        tap = Tap(0, [_records(one) for one, _ in used], [_records(one) for _, one in used])
        is_mutual = all(_sealed_sizes(one)[0] > FINISHED_BYTES_MAX for one, _ in used)
        return {"security": MTLS if is_mutual else TLS, **facts, **tap.found()}


def _records(stream: bytes) -> Records:
    records = Records()
    records.hear(stream)
    return records


def _sealed_sizes(stream: bytes) -> list[int]:
    """Return the length of each encrypted record; a single 0 if there is none."""
    at, sizes = 0, []
    while at + HEADER_BYTES <= len(stream):
        length = int.from_bytes(stream[at + 3 : at + HEADER_BYTES], "big")
        if stream[at] == APPLICATION_RECORD:
            sizes.append(length)
        at += HEADER_BYTES + length
    return sizes or [0]
