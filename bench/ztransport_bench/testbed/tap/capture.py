"""Records the negotiated TLS parameters of a hop, which can differ from the configured ones.

In TLS 1.3 the ServerHello has them unencrypted, and shows whether a session was resumed (RFC 8446
section 4.2.11). The header of every record has its length (section 5.2).
"""

from __future__ import annotations

from dataclasses import dataclass, field

from ztransport_bench.host.errors import InvalidMeasurement
from ztransport_bench.testbed.tap import handshake

__all__ = ["Records", "Tap"]

HEADER_BYTES = 5
APPLICATION_RECORD = 23
SEALING_BYTES = 17
"""The overhead of an encrypted record: the AEAD tag and the inner content type."""
HELLO_BYTES_MAX = 4_096


@dataclass(slots=True)
class Records:
    """Parses one direction's TLS record headers, keeping the first bytes and the largest size."""

    plaintext_bytes_max: int = 0
    begin: bytearray = field(default_factory=bytearray)
    _header: bytearray = field(default_factory=bytearray)
    _left: int = 0
    """The bytes of the current record's body that have yet to arrive."""

    def hear(self, data: bytes) -> None:
        """Consume the next bytes of the stream, which may be split anywhere."""
        self.begin += data[: HELLO_BYTES_MAX - len(self.begin)]
        rest = memoryview(data)
        while rest:
            if self._left:
                skipped = min(self._left, len(rest))
                self._left -= skipped
                rest = rest[skipped:]
                continue
            missing = HEADER_BYTES - len(self._header)
            self._header += rest[:missing]
            rest = rest[missing:]
            if len(self._header) == HEADER_BYTES:
                self._begin_record()

    def _begin_record(self) -> None:
        self._left = int.from_bytes(self._header[3:5], "big")
        if self._header[0] == APPLICATION_RECORD:
            plaintext_bytes = self._left - SEALING_BYTES
            self.plaintext_bytes_max = max(self.plaintext_bytes_max, plaintext_bytes)
        self._header.clear()


@dataclass(slots=True)
class Tap:
    """Each connection's TLS records, in both directions."""

    towards: list[Records] = field(default_factory=list)
    back: list[Records] = field(default_factory=list)

    def found(self) -> dict[str, object]:
        """Return the negotiated parameters, and the largest records' sizes in plaintext bytes.

        Raises InvalidMeasurement if no handshake was captured, and ValueError if it was not TLS.
        """
        first_replies = [bytes(records.begin) for records in self.back]
        hellos = [handshake.server_hello(reply) for reply in first_replies]
        complete_hellos = [hello for hello in hellos if hello is not None]
        if not complete_hellos:
            raise InvalidMeasurement("no handshake was captured: run again")
        resumed = [handshake.is_resumed(reply) for reply in first_replies]
        return {
            **complete_hellos[0],
            "resumed": any(resumed),
            "record_bytes_max_sent": max(records.plaintext_bytes_max for records in self.towards),
            "record_bytes_max_received": max(records.plaintext_bytes_max for records in self.back),
        }
