"""The edge: a gRPC proxy that authenticates, authorizes and audits its clients' calls."""

from ztransport.edge._access.interceptor import Access, Rule
from ztransport.edge._brokers.edge import Edge, open_edge
from ztransport.edge._calls import ANONYMOUS, Call, Caller, Interceptor, Proceed
from ztransport.edge._upstream import UpstreamEdge, open_upstream_edge

__all__ = [
    "ANONYMOUS",
    "Access",
    "Call",
    "Caller",
    "Edge",
    "Interceptor",
    "Proceed",
    "Rule",
    "UpstreamEdge",
    "open_edge",
    "open_upstream_edge",
]
