"""Reads a network interface's queueing discipline and offload settings.

They come from the kernel directly, because `ip` and `ethtool` are not installed everywhere.
"""

from __future__ import annotations

import array
import fcntl
import socket
import struct
from collections.abc import Iterator

__all__ = ["offloads", "queueing"]

SIOCETHTOOL = 0x8946
NAME_BYTES = 16
REQUEST_BYTES = 40
OFFLOADS = {
    "rx-checksum": 0x14,
    "tx-checksum": 0x16,
    "scatter-gather": 0x18,
    "tcp-segmentation": 0x1E,
    "generic-segmentation": 0x23,
    "generic-receive": 0x2B,
}
"""Maps each offload's name to the ETHTOOL_G… command of linux/ethtool.h that queries it."""

RTM_GETLINK = 18
NLM_F_REQUEST = 1
IFLA_QDISC = 6
NETLINK_HEADER = "=IHHII"
LINK_HEADER = "=BxHiII"
ATTRIBUTE_HEADER = "=HH"
REPLY_BYTES_MAX = 65_536


def offloads(interface: str) -> dict[str, bool] | None:
    """Return which offloads an interface has enabled; None if the kernel does not report it."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as query_socket:
        try:
            return {name: _is_on(query_socket, interface, code) for name, code in OFFLOADS.items()}
        except OSError:
            return None


def queueing(interface: str) -> str | None:
    """Return an interface's queueing discipline, such as "fq_codel"; None if unavailable."""
    try:
        index = socket.if_nametoindex(interface)
        with socket.socket(
            socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE
        ) as query_socket:
            query_socket.send(_link_request(index))
            reply = query_socket.recv(REPLY_BYTES_MAX)
    except OSError:
        return None
    begin = struct.calcsize(NETLINK_HEADER) + struct.calcsize(LINK_HEADER)
    discipline = dict(_attributes(reply[begin:])).get(IFLA_QDISC)
    return discipline.rstrip(b"\0").decode() if discipline else None


def _is_on(query_socket: socket.socket, interface: str, command: int) -> bool:
    """Query one offload as ethtool(8) does, with an ifreq that points to an ethtool_value."""
    value = array.array("I", [command, 0])
    address, _ = value.buffer_info()
    request = struct.pack(f"{NAME_BYTES}sP", interface.encode(), address)
    fcntl.ioctl(query_socket, SIOCETHTOOL, request.ljust(REQUEST_BYTES, b"\0"))
    return value[1] != 0


def _link_request(index: int) -> bytes:
    body = struct.pack(LINK_HEADER, socket.AF_UNSPEC, 0, index, 0, 0)
    length = struct.calcsize(NETLINK_HEADER) + len(body)
    return struct.pack(NETLINK_HEADER, length, RTM_GETLINK, NLM_F_REQUEST, 1, 0) + body


def _attributes(rest: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of each attribute of a netlink(7) reply, at 4-byte alignment."""
    header = struct.calcsize(ATTRIBUTE_HEADER)
    while len(rest) >= header:
        length, kind = struct.unpack_from(ATTRIBUTE_HEADER, rest)
        if length < header:
            return
        yield kind, rest[header:length]
        rest = rest[(length + 3) & ~3 :]
