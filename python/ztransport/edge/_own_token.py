"""The ``authorization`` header that the edge sends to upstreams, and its validity."""

from __future__ import annotations

import base64
import json
import logging
import math
import re
import time
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

from ztransport._errors import ConfigurationError, Rejected
from ztransport._formats.files import read_text
from ztransport._formats.updates import warn_if_readable
from ztransport._tls.settings import read_password
from ztransport.edge._watched import Watched
from ztransport.grpc import Status

if TYPE_CHECKING:
    from ztransport.edge._calls import Call, Proceed

AUTHORIZATION: Final = "authorization"

REFUSED_SECONDS: Final = 30.0
"""How long the edge reports itself as not ready after an upstream server has refused its token.

The state must expire, because an unready edge gets no calls whose success could clear it.
"""

WARNING_SECONDS: Final = 60.0

REFUSED: Final = "the upstream refuses the edge's own token"
EXPIRED: Final = "the edge's own token for upstreams has expired"

_logger = logging.getLogger("ztransport.edge")


class _Token(NamedTuple):
    header: bytes
    expires: float
    """When the token expires, from a JWT's ``exp`` claim; infinite for other credentials."""


class OwnToken:
    """The edge's own credentials for upstreams, from a literal, ``env:NAME`` or ``file:PATH``.

    It is also the last interceptor, so it sees whether upstreams accept the credentials. With
    ``is_fallback`` they are sent only for clients that have no ``authorization`` header.
    """

    def __init__(self, source: str, *, is_fallback: bool = False) -> None:
        self._file: Watched[_Token] | None = None
        if source.startswith("file:"):
            self._file = Watched(Path(source.removeprefix("file:")), _read)
        else:
            given = read_password(source, "upstream_authorization") or b""
            self._fixed = _parse("upstream_authorization", given.decode(errors="replace"))
        self._watched_files = [self._file] if self._file else []
        self._is_fallback = is_fallback
        self._refused: tuple[_Token | None, float] = None, 0.0
        """The token that an upstream last refused, and until when that makes the edge unready."""
        self._warned: dict[str, tuple[_Token, float]] = {}

    @property
    def header(self) -> bytes:
        """The current value of the ``authorization`` header."""
        return self._current().header

    @property
    def expires(self) -> float:
        """The token's expiry in seconds since 1970; infinite if it is not a JWT with ``exp``."""
        return self._current().expires

    @property
    def problem(self) -> str:
        """The reason why calls will fail; empty unless the token has expired or was refused."""
        token, (refused, until) = self._current(), self._refused
        if token.expires <= time.time():
            self._warn(token, EXPIRED)
            return EXPIRED
        return REFUSED if token == refused and time.monotonic() < until else ""

    async def __call__(self, call: Call, proceed: Proceed) -> bytes:
        """Continue a call, and note whether the upstream has accepted the token."""
        if self._is_fallback and call.request and call.request.metadata.get(AUTHORIZATION):
            return await proceed(call)
        token = self._current()
        try:
            reply = await proceed(call)
        except Rejected as error:
            # UNAUTHENTICATED without an audited reason comes from the upstream server, because the
            # edge records a reason for its own refusals.
            if error.code == Status.UNAUTHENTICATED and "reason" not in call.details:
                self._note_refusal(call, token)
            raise
        self._refused = None, 0.0
        return reply

    def _note_refusal(self, call: Call, token: _Token) -> None:
        call.details["reason"] = REFUSED
        self._warn(token, REFUSED, f" at {call.details.get('upstream', 'an upstream')}")
        # Only a refusal in Zeebe's default physical tenant makes the edge unready. Clients choose
        # the physical tenant, and another may trust a different identity provider, so any client
        # could provoke a refusal there.
        if not call.physical_tenant:
            self._refused = token, time.monotonic() + REFUSED_SECONDS

    def _warn(self, token: _Token, problem: str, place: str = "") -> None:
        now = time.monotonic()
        last, until = self._warned.get(problem, (None, 0.0))
        if last != token or until <= now:
            self._warned[problem] = token, now + WARNING_SECONDS
            _logger.error("%s%s: renew --upstream-authorization", problem, place)

    def _current(self) -> _Token:
        if self._file is None:
            return self._fixed
        self._file.look()
        return self._file.content


def _read(path: Path) -> _Token:
    token = _parse(path, read_text(path, "it should hold a token"))
    warn_if_readable(path, "call upstreams as the edge")
    return token


def _parse(place: object, text: str) -> _Token:
    if not re.fullmatch(r"[ -~]+", text := text.strip()):
        raise ConfigurationError(f"{place}: give one line, a token or `Basic` and credentials")
    return _Token((text if " " in text else f"Bearer {text}").encode(), _expiry(text))


def _expiry(text: str) -> float:
    try:
        _, claims, _ = text.split(".")
        return float(json.loads(base64.urlsafe_b64decode(claims + "=="))["exp"])
    except (ValueError, TypeError, LookupError, OverflowError, RecursionError):
        return math.inf
