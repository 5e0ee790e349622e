"""Discovers, fetches and caches the signing keys (JWKS, RFC 7517) of an identity provider."""

from __future__ import annotations

import base64
import http.client
import json
import logging
import math
import ssl
import urllib.error
import urllib.request
from collections import Counter
from contextlib import suppress
from email.utils import parsedate_to_datetime
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import SplitResult, urlsplit

import trio
from joserfc.errors import JoseError
from joserfc.jwk import import_key

from ztransport._checks import check_given
from ztransport._errors import ConfigurationError, ConnectFailed, Error, Rejected
from ztransport._formats.files import check_path, read_bytes
from ztransport.edge.authentication import refused
from ztransport.edge.trust import client_context
from ztransport.grpc import Status

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence
    from os import PathLike

    from joserfc.jwk import Key

KEYS_SECONDS: Final = 300.0
"""Time after which the cached keys are fetched again."""

FAILED_SECONDS: Final = 30.0
"""Time after a failed fetch of the provider's keys until the next regular fetch."""

RETRY_SECONDS: Final = 10.0
"""Minimum interval between fetches, so that unknown key ids cannot flood the provider."""

FETCH_SECONDS: Final = 10.0
"""Time limit for a call that waits for keys; twice the request timeout if that is longer."""

ANSWER_SECONDS: Final = 5.0
"""The default socket timeout of a request to the provider."""

RSA_BITS_MIN: Final = 2_048
"""The minimum size of an RSA key (RFC 7518, sections 3.3 and 3.5)."""

ANSWER_BYTES_MAX: Final = 1 << 20
"""Size limit of a discovery document or key set."""

FILE: Final = "file:"
"""The prefix of a ``jwks_url`` that names a local file."""

USER_AGENT: Final = "ztransport-edge"
"""The User-Agent of requests to the provider. Some firewalls block urllib's default."""

_WEAK: Final = "is an RSA key of fewer than 2,048 bits (RFC 7518): have the provider replace it"

_BUSY: Final = (http.client.REQUEST_TIMEOUT, http.client.TOO_MANY_REQUESTS)

_logger = logging.getLogger("ztransport.edge")


class _KeyCache(NamedTuple):
    """The cached keys and the outcome of the last fetch. Immutable, as two threads use it."""

    keys: Mapping[str, Sequence[Key]]
    at: float
    problem: Error | None
    thumbprints: frozenset[str] = frozenset()


class Provider:
    """The key cache for one identity provider, with rate-limited refreshes."""

    def __init__(
        self,
        issuer: str,
        jwks_url: str | None,
        trust: str | PathLike[str] | None,
        *,
        leeway: float,
        clock: Callable[[], float],
        allow_http: bool = False,
        timeout: float = ANSWER_SECONDS,
    ) -> None:
        self.fetches: Counter[str] = Counter(done=0, failed=0)
        self._timeout = timeout
        self._weak: frozenset[str] = frozenset()
        """The ids of the provider's RSA keys that are refused as too short."""
        self._allow_http = allow_http
        self._issuer, self._jwks_url, self._trust = issuer, jwks_url, trust
        self._leeway, self._clock = leeway, clock
        self._known = _KeyCache({}, -math.inf, None)
        self._fetching = trio.CapacityLimiter(1)
        check_given("issuer", issuer)
        self._check_url(issuer)
        if jwks_url is not None:
            check_given("jwks_url", jwks_url)
            if not jwks_url.startswith(FILE):
                self._check_url(jwks_url)
        if trust is not None:
            check_path("trust", trust)

    @property
    def due_at(self) -> float:
        """The time of the next regular fetch, on Trio's clock."""
        return self._known.at + (FAILED_SECONDS if self._known.problem else KEYS_SECONDS)

    def has_withdrawn(self, thumbprint: str) -> bool:
        """Whether the provider no longer lists the key with this thumbprint (RFC 7638)."""
        return thumbprint not in self._known.thumbprints

    async def check(self) -> None:
        """Fetch the keys. Raises `ConfigurationError`; an unreachable provider is a warning."""
        await self._refresh(self._known)
        if isinstance(problem := self._known.problem, ConfigurationError):
            raise problem
        if problem is None and not self._known.keys and self._weak:
            raise ConfigurationError(f"each key of {self._issuer} {_WEAK}")
        if problem is None and not self._known.keys:
            raise ConfigurationError(f"{self._issuer} has no key for signatures: check jwks_url")

    async def reload(self) -> None:
        """Fetch the provider's keys now, ignoring the rate limit."""
        await self._refresh(self._known)

    async def refreshed(self) -> bool:
        """Fetch the keys unless the rate limit forbids it. Return whether they have changed."""
        before = self._known
        if trio.current_time() - before.at >= RETRY_SECONDS:
            await self._refresh(before)
        return self._known.thumbprints != before.thumbprints

    async def key(self, name: str, token_age: float) -> Key:
        """Return the first key that `keys` finds for this key id."""
        return (await self.keys(name, token_age))[0]

    async def keys(self, name: str, token_age: float) -> Sequence[Key]:
        """Return the keys whose id (``kid``) is ``name``; keys of different types may share an id.

        ``token_age`` is in seconds. If no key has that id, this raises `Rejected`: ``UNAVAILABLE``
        if the provider may have a newer key than the cached ones, and else ``UNAUTHENTICATED``.
        """
        before, arrived = self._known, trio.current_time()
        age = arrived - before.at
        # If the key is cached, refresh only when no other call is fetching already, so that this
        # call does not wait behind that one.
        if name in before.keys:
            is_due = arrived >= self.due_at and not self._fetching.borrowed_tokens
        else:
            is_due = age >= RETRY_SECONDS
        if is_due:
            await self._refresh(before)
        if (keys := self._known.keys.get(name)) is not None:
            return keys
        if name in self._weak:
            raise refused(f"the token's key {_WEAK}")
        fetched = self._known.at
        may_be_new = fetched < arrived and token_age <= arrived - fetched + self._leeway
        if self._known.problem is not None or may_be_new:
            raise Rejected(
                Status.UNAVAILABLE,
                f"the token's key cannot be fetched from {self._issuer} now: call again later",
            )
        raise refused(f"the token's key is none of {self._issuer}: get a new token")

    async def _refresh(self, before: _KeyCache) -> None:
        """Fetch the keys, unless another call has done so since ``before``.

        The worker thread stores the result itself, so it is not lost if this call is cancelled.
        """
        now = trio.current_time()
        seconds = FETCH_SECONDS * max(1, self._timeout / ANSWER_SECONDS)
        with trio.move_on_after(seconds) as waiting:
            await trio.to_thread.run_sync(
                self._fetch, before, now, abandon_on_cancel=True, limiter=self._fetching
            )
        if waiting.cancelled_caught and self._known is before:
            problem = ConnectFailed(f"{self._issuer} gave no keys within {seconds:.0f} s")
            self._known = before._replace(at=now, problem=problem)

    def _fetch(self, before: _KeyCache, now: float) -> None:
        if self._known is not before:
            return
        try:
            keys = self._download()
            thumbprints = frozenset(key.thumbprint() for same in keys.values() for key in same)
            self._known = _KeyCache(keys, now, None, thumbprints)
            self.fetches["done"] += 1
        except Error as problem:
            self.fetches["failed"] += 1
            # Do not log a configuration error of the first fetch: `check` raises it.
            if before.at > -math.inf or isinstance(problem, ConnectFailed):
                _logger.warning("%s", problem)
            self._known = before._replace(at=now, problem=problem)

    def _download(self) -> Mapping[str, Sequence[Key]]:
        url = self._jwks_url or self._discover_jwks_url()
        document = _read(url) if url.startswith(FILE) else self._get(url)
        keys: dict[str, list[Key]] = {}
        listed = document.get("keys")
        if not isinstance(listed, list):
            raise ConfigurationError(f"{url} has no key for signatures: check jwks_url")
        weak = set()
        for found in listed:
            # Skip a key of an unsupported kind, so that the other keys stay usable.
            with suppress(JoseError, ValueError, TypeError, KeyError, AttributeError):
                if found.get("use", "sig") != "sig":
                    continue
                name = str(found.get("kid", ""))
                if _is_weak(found):
                    weak.add(name)
                else:
                    key = import_key(found)
                    keys.setdefault(name, []).append(key)
        for name in weak - self._weak:
            _logger.warning("%s: the key %r is refused: it %s", url, name, _WEAK)
        self._weak = frozenset(weak)
        if self._known.keys and not keys:
            _logger.warning("%s has withdrawn all signing keys: no token is accepted", url)
        if len(keys) == 1:
            keys.setdefault("", *keys.values())  # with a single key, a token needs no key id
        return keys

    def _discover_jwks_url(self) -> str:
        """Return the JWKS URL from the provider's metadata (OIDC Discovery, RFC 8414)."""
        parts = urlsplit(self._issuer)
        path = parts.path.rstrip("/")
        root = f"{parts.scheme}://{parts.netloc}"
        try:
            metadata = self._get(f"{root}{path}/.well-known/openid-configuration")
        except ConfigurationError:
            metadata = self._get(f"{root}/.well-known/oauth-authorization-server{path}")
        if (issuer := metadata.get("issuer")) != self._issuer:
            raise ConfigurationError(f"{self._issuer} calls itself {issuer!r}: set issuer to that")
        url = str(metadata.get("jwks_uri"))
        self._check_url(url)
        return url

    def _check_url(self, url: str) -> None:
        parts = _split(url)
        may_be_http = self._allow_http or parts.hostname in {"localhost", "127.0.0.1", "::1"}
        if not parts.hostname or parts.scheme not in ("https", "http" if may_be_http else "https"):
            raise ConfigurationError(
                f"{url!r} is no https:// URL: whoever can change the provider's replies can be any "
                "caller. On a network that you trust, set allow_http (--issuer-allow-http)"
            )

    def _get(self, url: str) -> dict[str, Any]:
        """Get a JSON object.

        Raises `ConnectFailed` if the provider is unreachable and `ConfigurationError` if it answers
        something else.
        """
        context = client_context(self._trust)
        opener = urllib.request.build_opener(
            _NoRedirects, urllib.request.HTTPSHandler(context=context)
        )
        opener.addheaders = [("User-Agent", USER_AGENT), ("Accept", "application/json")]
        try:
            with opener.open(url, timeout=self._timeout) as response:
                text = response.read(ANSWER_BYTES_MAX + 1)
                self._compare_clocks(response.headers)
        except (OSError, http.client.HTTPException) as error:
            raise _failure(url, error) from None
        return _document(url, text)

    def _compare_clocks(self, headers: http.client.HTTPMessage) -> None:
        if (date := headers.get("Date")) is None or "Age" in headers:
            return
        try:
            ahead = self._clock() - parsedate_to_datetime(date).timestamp()
        except ValueError:
            return
        if abs(ahead) > self._leeway + 1:  # the Date header has only whole seconds
            _logger.warning(
                "this machine's clock is %.0f s %s that of %s, so good tokens may be refused: "
                "synchronize both clocks (NTP)",
                *(abs(ahead), "ahead of" if ahead > 0 else "behind", self._issuer),
            )


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Refuses redirects, so that keys come only from the configured or discovered URL."""

    def redirect_request(self, *_: object) -> None:
        """Follow no redirect, which makes urllib raise `HTTPError`."""


def _is_weak(jwk: Any) -> bool:
    if jwk.get("kty") != "RSA":
        return False
    return int.from_bytes(base64.urlsafe_b64decode(jwk["n"] + "==")).bit_length() < RSA_BITS_MIN


def _split(url: str) -> SplitResult:
    with suppress(ValueError):
        parts = urlsplit(url)
        if parts.port != 0 and "@" not in parts.netloc and url.split() == [url]:
            return parts
    raise ConfigurationError("a provider's URL is not valid: write https://HOST[:PORT][/PATH]")


def _read(url: str) -> dict[str, Any]:
    path = url.removeprefix(FILE).removeprefix("//")
    return _document(url, read_bytes(path, "it should hold the provider's keys (JWKS)"))


def _document(url: str, text: bytes) -> dict[str, Any]:
    place = ""
    try:
        document = json.loads(text[:ANSWER_BYTES_MAX])
    except json.JSONDecodeError as error:
        document, place = None, f" (line {error.lineno}, column {error.colno})"
    except (ValueError, RecursionError):
        document = None
    if not isinstance(document, dict):
        raise ConfigurationError(f"{url} answers no JSON object: check issuer and jwks_url{place}")
    return document


def _failure(url: str, error: Exception) -> Error:
    """Convert a failed request to `ConnectFailed` if transient, else to `ConfigurationError`."""
    reason = getattr(error, "reason", error)
    if isinstance(error, urllib.error.HTTPError):
        error.close()
        if error.code < http.client.INTERNAL_SERVER_ERROR and error.code not in _BUSY:
            remedy = "check issuer and jwks_url"
            return ConfigurationError(f"{url} answers {error.code} {reason}: {remedy}")
    if isinstance(reason, ssl.SSLCertVerificationError):
        return ConfigurationError(
            f"{url} is not trusted: {reason.verify_message}. Set trust to a file with its CA "
            "(--issuer-trust)"
        )
    if isinstance(reason, TimeoutError):
        reason = f"{reason} (see --issuer-timeout)"
    return ConnectFailed(
        f"cannot reach {url}: {reason}. Tokens whose keys are unknown are UNAVAILABLE until then"
    )
