"""The token endpoint's HTTP routes: the client-credentials grant, the JWKS and the metadata."""

from __future__ import annotations

import base64
import json
import logging
import math
import socket
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from http import HTTPStatus
from typing import Any, Final, NamedTuple, cast
from urllib.parse import parse_qsl, unquote_plus, urlsplit

import trio

import ztransport as zt
from ztransport import serving
from ztransport._backends.trio import Loader
from ztransport._errors import ConfigurationError, Rejected, error_reply
from ztransport._formats import addresses
from ztransport._formats.files import as_text, parse_json
from ztransport._tls import reloading
from ztransport._tls.settings import TLSConfig
from ztransport.edge import _watched
from ztransport.edge._calls import Call, Caller, Interceptor, chained
from ztransport.edge.authentication import Proven, Proxy, Shown, refused
from ztransport.edge.authentication._attempts import Attempts
from ztransport.edge.token_endpoint import http
from ztransport.edge.token_endpoint.http import Request, Response, failure
from ztransport.edge.token_endpoint.issuer import Issuer
from ztransport.grpc import Status

OPERATION: Final = "IssueToken"
"""The ``operation`` of a token request in the audit log."""

TOKEN_PATH: Final = "/oauth/token"  # noqa: S105 no secret
JWKS_PATH: Final = "/.well-known/jwks.json"
METADATA_PATHS: Final = (
    "/.well-known/openid-configuration",
    "/.well-known/oauth-authorization-server",
)

GRANT: Final = "client_credentials"

REQUESTS_BURST: Final = 100
REQUESTS_PER_SECOND: Final = 20
"""The rate limit for failed requests per address, above which failures get status 429."""

FIELDS_MAX: Final = 64
_PARAMETERS: Final = ("grant_type", "client_id", "client_secret")

SHUTDOWN_SECONDS: Final = 2.0

_ERRORS: Final[dict[int, tuple[Any, ...]]] = {
    Status.INVALID_ARGUMENT: (HTTPStatus.BAD_REQUEST, "invalid_request"),
    Status.UNIMPLEMENTED: (HTTPStatus.BAD_REQUEST, "unsupported_grant_type"),
    Status.UNAUTHENTICATED: (
        HTTPStatus.UNAUTHORIZED,
        "invalid_client",
        ("WWW-Authenticate", 'Basic realm="ztransport"'),
    ),
    Status.RESOURCE_EXHAUSTED: (HTTPStatus.TOO_MANY_REQUESTS, "slow_down", ("Retry-After", "2")),
    Status.UNAVAILABLE: (HTTPStatus.SERVICE_UNAVAILABLE, "temporarily_unavailable"),
}

_logger = logging.getLogger("ztransport.edge")


class _Client(NamedTuple):
    """A stand-in for `Call.peer` with the only attribute that the audit log reads."""

    address: str


class TokenEndpoint:
    """A running endpoint; `open_token_endpoint` makes one."""

    def __init__(
        self,
        issuer: Issuer,
        address: str,
        url: str,
        audit: Interceptor | None,
        proxies: Sequence[Proxy] = (),
    ) -> None:
        self.address = address
        """The ``HOST:PORT`` on which the endpoint listens."""
        self.url = url
        """The claim ``iss`` of its tokens, and the base of its other URLs."""
        self.token_url = url + TOKEN_PATH
        """The URL at which clients request tokens."""
        self._issuer, self._proxies = issuer, proxies
        self._statuses: Counter[int] = Counter()
        """The number of token requests by HTTP status, for the metrics."""
        self._grant = chained([audit] if audit else [], self._limited)
        self._requests = Attempts(
            REQUESTS_BURST, 1 / REQUESTS_PER_SECOND, "too many failed requests"
        )
        self._throttled_logged_at = -math.inf

    async def respond(self, request: Request) -> Response:
        """Answer one request."""
        if request.path in (TOKEN_PATH, "/token"):
            return (
                await self._token(request)
                if request.method == "POST"
                else _method_not_allowed("POST")
            )
        if request.path not in (JWKS_PATH, *METADATA_PATHS):
            return failure(HTTPStatus.NOT_FOUND, "not_found", f"request tokens at {TOKEN_PATH}")
        if request.method not in ("GET", "HEAD"):
            return _method_not_allowed("GET")
        is_keys = request.path == JWKS_PATH
        return Response(HTTPStatus.OK, self._issuer.jwks() if is_keys else self._metadata())

    def _metadata(self) -> dict[str, object]:
        return {
            "issuer": self.url,
            "token_endpoint": self.token_url,
            "jwks_uri": self.url + JWKS_PATH,
            "grant_types_supported": [GRANT],
            "response_types_supported": [],
            "token_endpoint_auth_methods_supported": ["client_secret_basic", "client_secret_post"],
        }

    async def _token(self, request: Request) -> Response:
        headers = {name.decode(): value for name, value in request.headers.items()}
        call = Call(OPERATION, request.body, headers, cast("zt.Peer", _Client(request.address)))
        proxy = next((proxy for proxy in self._proxies if proxy.is_at(request.address, None)), None)
        if proxy is not None and (address := proxy._address(headers)):
            call.details["client_address"] = address
        try:
            response = Response(HTTPStatus.OK, json.loads(await self._grant(call)))
        except Rejected as error:
            status, code, *more = _ERRORS.get(error.code, _ERRORS[Status.UNAVAILABLE])
            response = failure(status, code, error.text, *more)
        self._statuses[response.status.value] += 1
        return response

    async def _limited(self, call: Call) -> bytes:
        """Issue a token, and rate-limit failures by address, which many clients may share.

        Password guesses have their own limit in `Passwords`, by address and name, which applies
        before they are checked.
        """
        try:
            return await self._issue(call)
        except Rejected as error:
            if error.code != Status.UNAVAILABLE:
                self._throttle(_host(call))
            raise

    def _throttle(self, host: str) -> None:
        try:
            self._requests.take(host, "")
        except Rejected:
            if trio.current_time() >= self._throttled_logged_at + 60:
                self._throttled_logged_at = trio.current_time()
                _logger.warning("too many token requests of %s fail, so these get 429", host)
            raise

    async def _issue(self, call: Call) -> bytes:
        fields = _fields(call)
        if "grant_type" not in fields:
            raise error_reply(Status.INVALID_ARGUMENT, f"send grant_type={GRANT} in the body")
        if fields["grant_type"] != GRANT:
            raise error_reply(Status.UNIMPLEMENTED, f"the only grant_type is {GRANT}")
        proven = await self._authenticate(call, fields)
        name = proven.caller.name
        call.caller = Caller(name, "client", "password", "file")
        token, claims = self._issuer.issue(name, self.url, version=proven.version)
        call.details |= {"token_id": claims["jti"], "expires": claims["exp"]}
        call.record("STARTED")
        answer = {"access_token": token, "token_type": "Bearer"}
        return json.dumps({**answer, "expires_in": self._issuer.lifetime}).encode()

    async def _authenticate(self, call: Call, fields: Mapping[str, str]) -> Proven:
        shown = Shown(b"", None, host=_host(call))
        try:
            candidates = _credentials(call.metadata.get("authorization", b""), fields)
            return await self._prove(shown, candidates)
        except Rejected:
            call.caller = Caller("", "anonymous", "password")
            call.details["login"] = "FAILED"
            if shown.claimed:
                call.details["claimed"] = shown.claimed
            raise

    async def _prove(self, shown: Shown, candidates: Iterable[tuple[str, str]]) -> Proven:
        refusal = refused("the client id or its secret is invalid")
        for name, secret in candidates:
            shown.authorization = b"Basic " + base64.b64encode(f"{name}:{secret}".encode())
            try:
                proven = await self._issuer.clients.authenticate(shown)
            except Rejected as error:
                if error.code != Status.RESOURCE_EXHAUSTED:
                    raise
                proven, refusal = None, error  # a later candidate may be a known secret
            if proven is not None and proven.caller.name == name:
                return proven
        raise refusal


def _method_not_allowed(method: str) -> Response:
    text = f"use {method}"
    return failure(HTTPStatus.METHOD_NOT_ALLOWED, "invalid_request", text, ("Allow", method))


def _host(call: Call) -> str:
    """Return the client's address: the one that a trusted proxy reports, if there is one."""
    return str(call.details.get("client_address") or str(call.peer.address).rpartition(":")[0])


def _fields(call: Call) -> dict[str, str]:
    """Parse the body: a form, or the JSON that older Zeebe clients send."""
    pairs: Iterable[tuple[str, Any]]
    try:
        if call.metadata.get("content-type", b"").lower().startswith(b"application/json"):
            pairs = parse_json("the body", call.payload, "send a JSON object, or a form").items()
        else:
            pairs = parse_qsl(as_text(call.payload), errors="strict", max_num_fields=FIELDS_MAX)
        used = [pair for pair in pairs if pair[0] in _PARAMETERS and isinstance(pair[1], str)]
        # Encoding raises for lone surrogates, which JSON can hold and UTF-8 cannot.
        "".join(value for _, value in used).encode()
    except ConfigurationError as error:
        raise error_reply(Status.INVALID_ARGUMENT, error.text) from None
    except UnicodeError:
        raise error_reply(Status.INVALID_ARGUMENT, "the body is not UTF-8") from None
    except ValueError:
        raise error_reply(
            Status.INVALID_ARGUMENT, f"the form has over {FIELDS_MAX} fields"
        ) from None
    if len(fields := dict(used)) != len(used):
        raise error_reply(Status.INVALID_ARGUMENT, "a parameter is repeated")
    return fields


def _credentials(header: bytes, fields: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the candidate pairs of client id and secret: as sent, and form-decoded."""
    if not header:
        if "client_id" not in fields or "client_secret" not in fields:
            raise refused(
                "send client_id and client_secret as strings in the body, or with HTTP Basic"
            )
        return [(fields["client_id"], fields["client_secret"])]
    scheme, _, encoded = header.partition(b" ")
    try:
        raw = base64.b64decode(encoded.strip(), validate=True)
    except ValueError:
        raw = b""
    if scheme.lower() != b"basic" or b":" not in raw:
        raise refused("the authorization header is not HTTP Basic")
    try:
        name, _, secret = raw.decode().partition(":")
    except UnicodeError:  # the `requests` library sends Latin-1
        name, _, secret = raw.decode("latin-1").partition(":")
    # Try the credentials both as sent and form-decoded. RFC 6749 section 2.3.1 asks for form
    # encoding; Go's clients apply it, Python's do not.
    return list(dict.fromkeys([(name, secret), (unquote_plus(name), unquote_plus(secret))]))


def _public_url(url: str | None, address: addresses.Address, tls: TLSConfig | None) -> str:
    if url is None:
        if address.host in ("0.0.0.0", "::"):  # noqa: S104
            address = address._replace(host=socket.gethostname())
        return f"{'http' if tls is None else 'https'}://{address}"
    parts = urlsplit(url) if url.count("[") == url.count("]") else urlsplit("")
    if parts.scheme not in ("https", "http") or not parts.netloc or set(url) & set("@?# "):
        raise ConfigurationError("the token endpoint's URL is not valid: write https://HOST[:PORT]")
    return url.rstrip("/").removesuffix(TOKEN_PATH)


@asynccontextmanager
async def open_token_endpoint(
    address: str,
    issuer: Issuer,
    *,
    tls: TLSConfig | None,
    audit: Interceptor | None = None,
    url: str | None = None,
    reuse_port: bool = False,
    proxies: Sequence[Proxy] = (),
) -> AsyncIterator[TokenEndpoint]:
    """Serve tokens at ``HOST:PORT`` while the ``async with`` block runs.

    ``tls`` gives the certificate; clients are never asked for one. ``url`` is the endpoint's public
    URL. Behind ``proxies``, the audit log and the rate limits use the client address that they
    report. Raises `ConfigurationError`.
    """
    if (parsed := addresses.parse(address)) is None:
        raise ConfigurationError(f"the token endpoint's address must be HOST:PORT, not {address!r}")
    if tls is not None:
        no_peers: dict[str, Any] = {"node_identities": {}, "role_identities": {}}
        tls = replace(tls, client_auth="none", allowed_identities=(), **no_peers)
    rotation = await reloading.begin(tls and tls._used(to_dial=False), loader := Loader())
    listener = await http.listen(parsed.host, parsed.port, reuse_port=reuse_port)
    with listener.socket:
        bound = http.address_of(listener.socket.getsockname())
        public = _public_url(url, parsed._replace(port=listener.socket.getsockname()[1]), tls)
        endpoint = TokenEndpoint(issuer, bound, public, audit, proxies)
        if tls is None and not bound.startswith(("127.", "[::1]")):
            _logger.warning("the token endpoint has no TLS: let only a TLS proxy reach %s", bound)
        async with serving.tasks() as requests, serving.tasks() as tasks:
            if rotation is not None and rotation.files:
                tasks.start_soon(rotation.keep_current, loader, None)
            tasks.start_soon(_watched.keep_current, _watched.files_of([issuer]))
            tasks.start_soon(http.Server(endpoint.respond, rotation).accept, listener, requests)
            yield endpoint
            tasks.cancel_scope.cancel()
            requests.cancel_scope.relative_deadline = SHUTDOWN_SECONDS
