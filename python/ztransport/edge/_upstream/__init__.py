"""An edge in front of gRPC servers, such as Zeebe's gateways."""

from ztransport.edge._upstream.edge import UpstreamEdge, open_upstream_edge

__all__ = ["UpstreamEdge", "open_upstream_edge"]
