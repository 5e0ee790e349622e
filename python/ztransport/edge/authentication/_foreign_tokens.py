"""Explains the refusal of a bearer token that no authenticator recognises as its own."""

from __future__ import annotations

import base64
import json
import logging
from contextlib import suppress
from typing import Final

import trio

from ztransport.edge._buckets import LogLimit

ISSUER_LENGTH_MAX: Final = 160
"""Length to which an issuer is cut in messages: it is unverified, and the client chooses it."""

LOG_SECONDS: Final = 60.0
ISSUERS_MAX: Final = 10
"""Each issuer is logged once in `LOG_SECONDS`, and at most `ISSUERS_MAX` of them in that time."""

_logger = logging.getLogger("ztransport.edge")


class ForeignTokens:
    """Names the issuers of refused tokens, in errors and in a rate-limited log."""

    def __init__(self) -> None:
        self._limit = LogLimit(LOG_SECONDS, ISSUERS_MAX)

    def explain(self, authorization: bytes, accepted: str) -> str:
        """Log the issuer of a refused JWT, and return a clause that names it; else ``""``."""
        if not (issuer := _issuer(authorization)):
            return ""
        if self._limit.admits(issuer, trio.current_time()):
            _logger.warning(
                "refused a token of the issuer %s; accepted here: %s. A token's iss must equal an "
                "--issuer, so fetch it under that host name; edges that issue tokens must share "
                "--token-keys",
                *(issuer, accepted),
            )
        return f" (the token's issuer is {issuer})"


def _issuer(authorization: bytes) -> str:
    """Return the claim ``iss`` of a bearer token, quoted and escaped; empty if it has none."""
    if authorization[:7].lower() == b"bearer ":
        with suppress(ValueError, RecursionError):
            _, payload, _ = authorization.split(b".")
            match json.loads(base64.urlsafe_b64decode(payload + b"==")):
                case {"iss": str(issuer)}:
                    return ascii(issuer)[:ISSUER_LENGTH_MAX]
    return ""
