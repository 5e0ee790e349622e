"""Skips tests that need IPv6 where there is none, as in Docker's default network."""

from __future__ import annotations

import socket

import pytest


def missing() -> bool:
    """Return whether listening on the IPv6 loopback address fails."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return True
    return False


needs_ipv6 = pytest.mark.skipif(missing(), reason="needs IPv6: nobody can listen on [::1] here")
