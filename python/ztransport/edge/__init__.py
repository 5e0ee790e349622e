"""The edge: a gRPC proxy that authenticates, authorizes and audits its clients' calls."""

from ztransport.edge.access import Access, Rule
from ztransport.edge.calls import ANONYMOUS, Call, Caller, Interceptor, Proceed
from ztransport.edge.role import Edge, open_edge
from ztransport.edge.upstream import UpstreamEdge, open_upstream_edge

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
