"""The reply of a gRPC server."""

from ztransport._base.public import public


@public("ztransport")
class GrpcReply(bytes):
    """The reply that `Peer.request` returns from a gRPC server: bytes with response metadata.

    Headers and trailers are pairs, because a name may repeat. Values of names that end in ``-bin``
    are decoded.
    """

    headers: tuple[tuple[str, bytes], ...] = ()
    """The metadata that came before the message."""

    trailers: tuple[tuple[str, bytes], ...] = ()
    """The metadata that came with the status."""
