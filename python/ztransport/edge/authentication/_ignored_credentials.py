"""Logs credentials that the edge has ignored, since the caller's error cannot name the cause."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

import trio

from ztransport.edge._buckets import LogLimit
from ztransport.edge._misconfiguration import LOG_SECONDS, with_another

if TYPE_CHECKING:
    from collections.abc import Sequence

    from ztransport.edge.authentication._proxy import Proxy

CLIENTS_MAX: Final = 10
"""For each cause, at most this many clients are logged in `LOG_SECONDS`, each once."""

_logger = logging.getLogger("ztransport.edge")


class IgnoredCredentials:
    """The rate-limited warnings of one `Authentication`."""

    def __init__(self, proxies: Sequence[Proxy]) -> None:
        self._proxies = [peer for proxy in proxies for peer in proxy.peers]
        self._senders = LogLimit(LOG_SECONDS, CLIENTS_MAX)
        self._certificates = LogLimit(LOG_SECONDS, CLIENTS_MAX)

    def header(self, name: str, host: str) -> None:
        """Log a proxy's header from a peer that is not trusted. The proxy may have moved."""
        if self._senders.admits(host, trio.current_time()):
            _logger.warning(
                "ignored the header %s from %s, which is no trusted proxy. Any client can send it, "
                "so check that this is your proxy's address before you give %s",
                *(name, host, with_another("--proxy", self._proxies, host)),
            )

    def certificate(self, thumbprint: str, host: str) -> None:
        """Log a client certificate that has no name for its caller."""
        if self._certificates.admits(thumbprint, trio.current_time()):
            _logger.warning(
                "the client at %s stays anonymous: its certificate needs a URI or a DNS name among "
                "its subject alternative names, because the common name is not read",
                host,
            )
