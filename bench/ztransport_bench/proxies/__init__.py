"""Finds, configures, starts and stops the real proxies that variants put in the path.

For a fair comparison each uses TLS 1.3 with the suite, group and certificate of all variants, no
session resumption, one worker, TCP_NODELAY and no access log. Each selects the run's protocol by
ALPN if it can, so that to a client it looks like the server.
"""

from ztransport_bench.proxies.kinds import KINDS, found
from ztransport_bench.proxies.model import Kind, Leg, Ports, Tool
from ztransport_bench.proxies.running import Proxy

__all__ = ["KINDS", "Kind", "Leg", "Ports", "Proxy", "Tool", "found"]
