"""Sends UDP datagrams with a spoofed source address, and reads the kernel's drop counter."""

from __future__ import annotations

import socket
import struct
from pathlib import Path

__all__ = ["Spoofer", "dropped_by_kernel"]

Endpoint = tuple[str, int]

IP_HEADER_BYTES, UDP_HEADER_BYTES, HOPS = 20, 8, 64


class Spoofer:
    """Sends UDP datagrams from a forged source address through a raw socket.

    Raises PermissionError without CAP_NET_RAW.
    """

    def __init__(self, source: Endpoint, to: Endpoint) -> None:
        self._source, self._to = source, to
        self._raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)

    def packet(self, payload: bytes) -> bytes:
        """Prefix the payload with IPv4 (RFC 791) and UDP (RFC 768, no checksum) headers."""
        (host, port), (to_host, to_port) = self._source, self._to
        length = UDP_HEADER_BYTES + len(payload)
        addresses = socket.inet_aton(host) + socket.inet_aton(to_host)
        # The kernel fills in the identification and the checksum.
        head = struct.pack(
            "!BBHHHBBH", 0x45, 0, IP_HEADER_BYTES + length, 0, 0, HOPS, socket.IPPROTO_UDP, 0
        )
        return head + addresses + struct.pack("!HHHH", port, to_port, length, 0) + payload

    def send(self, packet: bytes) -> None:
        """Send a packet that `packet` has built."""
        self._raw.sendto(packet, (self._to[0], 0))


def dropped_by_kernel(port: int) -> int:
    """Return how many datagrams the kernel has dropped because this UDP port's buffer was full."""
    for line in Path("/proc/net/udp").read_text().splitlines()[1:]:
        fields = line.split()
        if int(fields[1].rpartition(":")[2], 16) == port:
            return int(fields[-1])
    raise LookupError(f"no UDP socket has port {port}")
