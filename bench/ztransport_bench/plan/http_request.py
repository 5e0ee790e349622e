"""Reads the HTTP request of `--method` as people type it, and hides the values of its query.

No error quotes a request, because its query may hold a key.
"""

from __future__ import annotations

import re
import string
from urllib.parse import quote, unquote_plus

EXAMPLE = "--method 'GET /path'"
HIDDEN = "..."
TOKEN_CHARACTERS_MIN = 8
"""A shorter value, such as that of `page=1`, would also match harmless words of a log."""
_REQUEST = re.compile(r"(?is)(?:(?P<verb>[a-z]+)\s+)?(?P<target>/.*?)(?:\s+HTTP/1\.1)?")
_GRPC_PATH = re.compile(r"/(\w+\.)+[A-Z]\w*[/.]\w+")
"""A gRPC method with its package, such as /shop.Orders/Place. A service begins with a capital."""
_MALFORMED = re.compile(r"(?is)\S+\s.*|https?://.*|get|head|post|put|patch|delete")
_QUERY = re.compile(r"(?s)[?#](.*)")


def parse(text: str, *, default_verb: str | None) -> str | None:
    """Return "VERB /target", percent-encoded as it is sent; None if the text is no request."""
    match = _REQUEST.fullmatch(text.strip())
    if match is None:
        return None
    verb = match["verb"] or default_verb
    if verb is None:
        return None
    target = quote(match["target"], safe=string.punctuation, errors="surrogateescape")
    return f"{verb.upper()} {target}"


def is_grpc_path(text: str) -> bool:
    """Whether a path without a verb names a gRPC method rather than a page."""
    return bool(_GRPC_PATH.fullmatch(text.strip()))


def resembles_request(text: str) -> bool:
    """Whether a text that `parse` refuses was probably meant as an HTTP request."""
    return bool(_MALFORMED.fullmatch(text.strip()))


def redacted(request: str) -> str:
    """Return a request with the names of its query, but without their values."""
    query = _QUERY.search(request)
    if query is None:
        return request
    return request[: query.start(1)] + "&".join(map(_redacted_parameter, query[1].split("&")))


def _redacted_parameter(parameter: str) -> str:
    name, _, value = parameter.partition("=")
    if value.strip("="):
        return f"{name}={HIDDEN}"
    return HIDDEN if parameter else ""  # It may be a bare token, with the padding of Base64.


def secrets(request: str) -> list[str]:
    """List the parts of a request's query that a server's log or error must not repeat."""
    query = _QUERY.search(request)
    if query is None:
        return []
    texts = []
    for parameter in query[1].split("&"):
        _, _, value = parameter.partition("=")
        texts.append(parameter)
        if len(value) >= TOKEN_CHARACTERS_MIN:
            texts += [value, unquote_plus(value)]
    return texts
