"""Discovers, fetches and caches the signing keys (JWKS, RFC 7517) of an identity provider."""

from __future__ import annotations

import base64
import http.client
import ipaddress
import logging
import math
import ssl
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from email.utils import parsedate_to_datetime
from os import PathLike
from typing import Any, Final, NamedTuple
from urllib.parse import SplitResult, urlsplit

import trio

from ztransport._backends.gil import Claim
from ztransport._base.checks import check_given, edge_extra
from ztransport._errors import ConfigurationError, ConnectFailed, Error, error_reply
from ztransport._formats.files import check_path, parse_json, read_bytes
from ztransport.edge._credentials import NoKeys, refused
from ztransport.edge._misconfiguration import with_another
from ztransport.edge.authentication._trust import client_context
from ztransport.grpc import Status

with edge_extra("joserfc"):
    from joserfc.errors import JoseError
    from joserfc.jwa import JWSAlgModel
    from joserfc.jwk import Key, import_key
    from joserfc.jws import JWSRegistry

KEYS_SECONDS: Final = 300.0
"""Time after which the cached keys are fetched again."""

FAILED_SECONDS: Final = 30.0
"""Time after a failed fetch of the provider's keys until the next regular fetch."""

FIRST_KEYS_SECONDS: Final = 2.0
"""Interval between fetches while an edge has never had the provider's keys."""

TIMER_SECONDS: Final = 0.5
"""Interval at which `Provider.keep_current` checks whether a fetch is due."""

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

_SIGNATURES: Final = {
    name: algorithm
    for name, algorithm in JWSRegistry.algorithms.items()
    if algorithm.key_type != "oct"
}
"""The asymmetric signature algorithms, which a public key can verify."""

_KEY_AGREEMENT_CURVES: Final = ("X25519", "X448")
"""These cannot sign (RFC 8037), although joserfc accepts their keys for EdDSA."""

_WEAK: Final = "is an RSA key of fewer than 2,048 bits (RFC 7518): have the provider replace it"

_BUSY: Final = (http.client.REQUEST_TIMEOUT, http.client.TOO_MANY_REQUESTS)

_logger = logging.getLogger("ztransport.edge")


class _KeyCache(NamedTuple):
    """The cached keys and the outcome of the last fetch. Immutable, as two threads use it."""

    keys: Mapping[str, Sequence[Key]]
    at: float
    problem: Error | None
    thumbprints: frozenset[str] = frozenset()
    is_timed: bool = False
    """Whether the timer made that fetch, which then does not count against `RETRY_SECONDS`."""

    def may_refetch(self, now: float) -> bool:
        return self.is_timed or now - self.at >= RETRY_SECONDS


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
        algorithms: Sequence[JWSAlgModel],
        allow_http: bool = False,
        timeout: float = ANSWER_SECONDS,
    ) -> None:
        self.issuer = issuer
        self.has_had_keys = False
        self.fetches: Counter[str] = Counter(done=0, failed=0)
        self._timeout, self._algorithms = timeout, algorithms
        self._defects: Mapping[str, str] = {}
        """Why each of the provider's unusable signing keys is unusable, by key id."""
        self._allow_http = allow_http
        self._jwks_url, self._trust = jwks_url, trust
        self._leeway, self._clock = leeway, clock
        self._known = _KeyCache({}, -math.inf, None)
        self._fetching = trio.CapacityLimiter(1)
        check_given("issuer", issuer)
        if jwks_url is None or "://" in issuer:  # RFC 7519 allows any name, but discovery does not.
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
        if problem is None and not self._known.keys and self._defects:
            name, defect = min(self._defects.items())
            raise NoKeys(f"{self.issuer} has no usable key: {name!r} {defect}")
        if problem is None and not self._known.keys:
            raise NoKeys(f"{self.issuer} has no key for signatures: check jwks_url")

    async def keep_current(self) -> None:
        """Fetch the keys until cancelled, just before they are due, so that no call has to wait."""
        while True:
            due_at = self.due_at - 2 * TIMER_SECONDS
            if not self.has_had_keys:
                due_at = self._known.at + FIRST_KEYS_SECONDS
            if trio.current_time() >= due_at:
                await self._refresh(self._known, is_timed=True)
            await trio.sleep(TIMER_SECONDS)

    async def reload(self) -> None:
        """Fetch the provider's keys now, ignoring the rate limit."""
        await self._refresh(self._known)

    async def refreshed(self) -> bool:
        """Fetch the keys unless the rate limit forbids it. Return whether they have changed."""
        before = self._known
        if before.may_refetch(trio.current_time()):
            await self._refresh(before)
        return self._known.thumbprints != before.thumbprints

    async def keys(self, name: str, token_age: float) -> Sequence[Key]:
        """Return the keys whose id (``kid``) is ``name``; keys of different types may share an id.

        ``token_age`` is in seconds. If no key has that id, this raises `Rejected`: ``UNAVAILABLE``
        if the provider may have a newer key than the cached ones, and else ``UNAUTHENTICATED``.
        """
        before, arrived = self._known, trio.current_time()
        # If the key is cached, refresh only when no other call is fetching already, so that this
        # call does not wait behind that one.
        if name in before.keys:
            is_due = arrived >= self.due_at and not self._fetching.borrowed_tokens
        else:
            is_due = before.may_refetch(arrived)
        if is_due:
            await self._refresh(before)
        if (keys := self._known.keys.get(name)) is not None:
            return keys
        if name in self._defects:
            raise refused(f"the token's key {self._defects[name]}")
        fetched = self._known.at
        may_be_new = fetched < arrived and token_age <= arrived - fetched + self._leeway
        if self._known.problem is not None or may_be_new:
            raise error_reply(
                Status.UNAVAILABLE,
                f"the token's key cannot be fetched from {self.issuer} now: call again later",
            )
        raise refused(f"the token's key is none of {self.issuer}: get a new token")

    async def _refresh(self, before: _KeyCache, *, is_timed: bool = False) -> None:
        """Fetch the keys, unless another call has done so since ``before``.

        The worker thread stores the result itself, so it is not lost if this call is cancelled.
        """
        seconds = FETCH_SECONDS * max(1, self._timeout / ANSWER_SECONDS)
        attempt = before._replace(at=trio.current_time(), is_timed=is_timed)
        with trio.move_on_after(seconds) as waiting, Claim():
            await trio.to_thread.run_sync(
                self._fetch, before, attempt, abandon_on_cancel=True, limiter=self._fetching
            )
        if waiting.cancelled_caught and self._known is before:
            problem = ConnectFailed(f"{self.issuer} gave no keys within {seconds:.0f} s")
            self._known = attempt._replace(problem=problem)

    def _fetch(self, before: _KeyCache, attempt: _KeyCache) -> None:
        if self._known is not before:
            return
        try:
            keys = self._download()
        except Exception as error:  # whatever a provider replies must not end the edge's timer
            problem = error if isinstance(error, Error) else _failure(self.issuer, error)
            self.fetches["failed"] += 1
            # Do not log a configuration error of the first fetch: `check` raises it.
            is_raised = before.at == -math.inf and not attempt.is_timed
            is_repeat = attempt.is_timed and str(problem) == str(before.problem)
            if not is_repeat and (not is_raised or isinstance(problem, ConnectFailed)):
                _logger.warning("%s", problem)
            self._known = attempt._replace(problem=problem)
            return
        thumbprints = frozenset(key.thumbprint() for same in keys.values() for key in same)
        self._known = attempt._replace(keys=keys, problem=None, thumbprints=thumbprints)
        self.has_had_keys = self.has_had_keys or bool(keys)
        self.fetches["done"] += 1

    def _download(self) -> Mapping[str, Sequence[Key]]:
        url = self._jwks_url or self._discover_jwks_url()
        listed = (_read(url) if url.startswith(FILE) else self._get(url)).get("keys")
        if not isinstance(listed, list):
            text = f'{url} has no key for signatures, as it has no list "keys": check jwks_url'
            raise (ConfigurationError if url.startswith(FILE) else NoKeys)(text)
        keys: dict[str, list[Key]] = {}
        defects = {}
        for jwk in listed:
            name = str(jwk.get("kid", "")) if isinstance(jwk, dict) else ""
            if isinstance(found := _signing_key(jwk, self._algorithms), str):
                defects[name] = found
            elif found is not None:
                keys.setdefault(name, []).append(found)
        for name, defect in sorted(defects.items() - self._defects.items()):
            _logger.warning("%s: the key %r is refused: it %s", url, name, defect)
        self._defects = defects
        if self._known.keys and not keys:
            _logger.warning("%s has withdrawn all signing keys: no token is accepted", url)
        if len(keys) == 1:
            keys.setdefault("", *keys.values())  # with a single key, a token needs no key id
        return keys

    def _discover_jwks_url(self) -> str:
        """Return the JWKS URL from the provider's metadata (OIDC Discovery, RFC 8414)."""
        parts = urlsplit(self.issuer)
        path = parts.path.rstrip("/")
        root = f"{parts.scheme}://{parts.netloc}"
        try:
            metadata = self._get(f"{root}{path}/.well-known/openid-configuration")
        except ConfigurationError:
            metadata = self._get(f"{root}/.well-known/oauth-authorization-server{path}")
        if (issuer := metadata.get("issuer")) != self.issuer:
            raise ConfigurationError(f"{self.issuer} calls itself {issuer!r}: set issuer to that")
        url = str(metadata.get("jwks_uri"))
        self._check_url(url)
        return url

    def _check_url(self, url: str) -> None:
        parts = _split(url)
        may_be_http = self._allow_http or _is_loopback(url)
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
        # A proxy has a loopback of its own, and could change keys that are fetched without TLS.
        proxies = urllib.request.ProxyHandler({} if _is_loopback(url) else None)
        opener = urllib.request.build_opener(
            _NoRedirects, proxies, urllib.request.HTTPSHandler(context=context)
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
                *(abs(ahead), "ahead of" if ahead > 0 else "behind", self.issuer),
            )


class _NoRedirects(urllib.request.HTTPRedirectHandler):
    """Refuses redirects, so that keys come only from the configured or discovered URL."""

    def redirect_request(self, *_: object) -> None:
        """Follow no redirect, which makes urllib raise `HTTPError`."""


def _signing_key(jwk: Any, algorithms: Sequence[JWSAlgModel]) -> Key | str | None:
    """Import a key, or return why it cannot verify tokens; `None` for an encryption key."""
    if not isinstance(jwk, dict):
        return "is not an object in { }"
    if jwk.get("use") == "enc" or jwk.get("crv") in _KEY_AGREEMENT_CURVES:
        return None
    try:
        if jwk.get("kty") == "RSA" and _bits(jwk["n"]) < RSA_BITS_MIN:
            return _WEAK
        (key := import_key(jwk)).check_use("sig")
        key.check_key_op("verify")
        key.thumbprint()
    except KeyError as error:
        return f"lacks {error}"
    except (JoseError, ValueError, TypeError, AttributeError) as error:
        reason = str(error) or "its numbers must be base64url without padding"
        return f"is not a valid JWK ({reason})"
    if _algorithm_of(key, algorithms):
        return key
    names = [algorithm.name for algorithm in algorithms]
    defect = f"is for none of the accepted algorithms, {', '.join(names)}"
    if own := _algorithm_of(key, _SIGNATURES.values()):
        return f"{defect}: give {with_another('--token-algorithm', names, own)}"
    return f"{defect}, and no other --token-algorithm would accept it"


def _algorithm_of(key: Key, algorithms: Iterable[JWSAlgModel]) -> str | None:
    """Name the first of the algorithms that a key can verify."""
    for algorithm in algorithms:
        with suppress(JoseError):
            algorithm.check_key(key)
            return algorithm.name
    return None


def _bits(modulus: str) -> int:
    return int.from_bytes(base64.urlsafe_b64decode(modulus + "==")).bit_length()


def _split(url: str) -> SplitResult:
    with suppress(ValueError):
        parts = urlsplit(url)
        if parts.port != 0 and "@" not in parts.netloc and url.split() == [url]:
            return parts
    raise ConfigurationError("a provider's URL is not valid: write https://HOST[:PORT][/PATH]")


def _is_loopback(url: str) -> bool:
    host = _split(url).hostname or ""
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


def _read(url: str) -> dict[str, Any]:
    path = url.removeprefix(FILE).removeprefix("//")
    remedy = "it should hold the provider's keys (JWKS)"
    return parse_json(path, read_bytes(path, remedy), remedy)


def _document(url: str, text: bytes) -> dict[str, Any]:
    remedy = "check issuer and jwks_url"
    if len(text) > ANSWER_BYTES_MAX:
        raise NoKeys(f"{url} answers more than {ANSWER_BYTES_MAX} bytes: {remedy}")
    try:
        return parse_json(f"the reply of {url}", text, remedy)
    except ConfigurationError as error:
        raise NoKeys(error.text) from None


def _failure(url: str, error: Exception) -> Error:
    """Convert a failed request to `ConnectFailed` if transient, else to `ConfigurationError`."""
    reason = getattr(error, "reason", error)
    if isinstance(error, urllib.error.HTTPError):
        error.close()
        if error.code < http.client.INTERNAL_SERVER_ERROR and error.code not in _BUSY:
            remedy = "check issuer and jwks_url"
            return NoKeys(f"{url} answers {error.code} {reason}: {remedy}")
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
