"""Whether this machine has IPv6: Docker's default network, for example, has none."""

from __future__ import annotations

import socket

import pytest


def missing() -> bool:
    """Whether nobody can listen on IPv6's loopback address."""
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return True
    return False


needs_ipv6 = pytest.mark.skipif(missing(), reason="needs IPv6: nobody can listen on [::1] here")
