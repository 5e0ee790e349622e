"""Decides which peers may subscribe in the name of another node, as gateways do."""

from __future__ import annotations

from collections.abc import Iterable
from fnmatch import fnmatchcase

import ztransport as zt
from ztransport._broker.wire import SEPARATOR, SUBSCRIBER_KEY


class Delegation:
    """The node ids of the gateways in front of a server, as shell-style patterns.

    Without any, every peer counts as a gateway, unless ``node`` binds node ids to certificates.
    """

    def __init__(self, gateways: object, node: zt.Node) -> None:
        patterns = tuple(gateways) if isinstance(gateways, Iterable) else (None,)
        if isinstance(gateways, str) or not all(
            isinstance(name, str) and name for name in patterns
        ):
            raise zt.ConfigurationError(
                f"gateways must be a list of node ids or patterns, not {gateways!r}:"
                ' write gateways=["gate-*"]'
            )
        default = () if node._admission.binds_node_ids else ("*",)
        self._patterns = tuple(map(str, patterns)) or default

    def is_gateway(self, peer: zt.Peer) -> bool:
        """Whether a peer may use the names of other nodes."""
        return any(fnmatchcase(peer.node_id or "", pattern) for pattern in self._patterns)

    def name_of(self, stream: zt.Stream) -> str:
        """Return a stream's subscriber name. Raises `NotAuthorized` if the peer may not use it."""
        own = stream.peer.node_id or ""
        name = stream.metadata.get(SUBSCRIBER_KEY, b"").decode(errors="replace") or own
        is_own = name.partition(SEPARATOR)[0] == own
        if is_own or self.is_gateway(stream.peer):
            return name
        remedy = "if it is a gateway, list it in the setting gateways (--gateway) of the server"
        remedy += " that it dials"
        if SEPARATOR in own:  # Such a node id could impersonate another node's named subscriber.
            remedy = f"a subscriber's node id must not contain {SEPARATOR!r}; {remedy}"
        raise zt.NotAuthorized(f"{own!r} may not subscribe as {name!r}: {remedy}").passed_on()
