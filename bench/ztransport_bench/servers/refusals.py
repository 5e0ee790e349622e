"""Explains in one line, with the remedy, why the first calls to a target or servicer failed."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import Any

from ztransport.cli._terminal import printable
from ztransport_bench.record.validity import LOST
from ztransport_bench.servers import mistakes

__all__ = ["of_call", "of_connection", "of_first_error", "remedy_of_status", "without"]

CAUSE_CHARACTERS_MAX = 300
CREDENTIALS = "check the token and the client certificate"
REQUEST = "check the request; JSON needs --descriptor-set"
UNREADABLE = re.compile(r"deserializ|unmarshal|pars(e|ing)|DecodeError|protobuf", re.IGNORECASE)
"""Matches what gRPC servers reply, with INTERNAL or UNKNOWN, to a request they cannot decode."""
CALL_REMEDIES = {
    "UNIMPLEMENTED": "it has no such unary method; check --method",
    "NoHandler": "it has no handler for this subject; name one with --method",
    "UNAUTHENTICATED": CREDENTIALS,
    "PERMISSION_DENIED": CREDENTIALS,
    "NotAuthorized": CREDENTIALS,
    "UNKNOWN": "the servicer raised an exception",
    "DEADLINE_EXCEEDED": "a call may take 5 s",
    "DeadlineExceeded": "a call may take 5 s",
    "WrongReply": "ask for a reply that is well-formed and within that limit",
}
HTTP_REMEDIES = {
    "3..": "a redirect is cheaper than the page, so give --method its destination, or turn it off",
    "40[13]": "give its credentials with --metadata, such as 'authorization=Bearer TOKEN'",
    "40[45]": "check the verb and the path of --method",
    "4..": "check --payload, and headers such as --metadata content-type=application/json",
    "5..": "see the log of the server",
}
"""By a pattern of the status. The first that matches applies."""
ADDRESS = "check its URL, and that it runs"
NODE_ID = "check its cert, and add &node_id=NAME if the server binds node ids to certificates"
CONNECTION_REMEDIES = {"ConnectFailed": ADDRESS, "WrongCluster": "check its cluster"}
COPY = re.compile(r"/\S*/target-[\w.-]+\.(ca|cert|key)\b")
"""Matches the temporary copy of a target's PEM file, whose path would mean nothing to the user."""


def of_call(method: str, name: str, text: str) -> str:
    """Explain a failed call, given its gRPC status or exception name and its message."""
    cause = f"{name} ({_as_line(text)})" if text.strip() else name
    if mistakes.DUPLICATE.search(text):
        return f"{method} ended with {cause}. {mistakes.VARY}"
    if name in ("INTERNAL", "UNKNOWN") and UNREADABLE.search(text):
        remedy = REQUEST
    else:
        remedy = remedy_of_status(name) or "see the log of the server"
    return f"{method} ended with {cause}: {remedy}"


def remedy_of_status(name: str) -> str | None:
    """Return the remedy for a gRPC status, an HTTP status or an exception, if it has one."""
    for pattern, remedy in HTTP_REMEDIES.items():
        if re.fullmatch(f"HTTP {pattern}", name):
            return remedy
    return CALL_REMEDIES.get(name)


def of_first_error(result: Mapping[str, Any], secrets: Iterable[str] = ()) -> str:
    """Describe the first error of a window that had any, in that error's own words."""
    name, text = result.get("first_error") or ("Unanswered", "its request got no reply in time")
    cause = f"{name}: {_as_line(without(secrets, text))}"
    return f"{cause}\nIt waits here:\n{result['lost_at']}" if name == LOST else cause


def of_connection(refusal: str, *, is_encrypted: bool) -> str:
    """Explain a failed connection, replacing ztransport's advice with advice about `--target`."""
    # A refusal reads "ErrorName: cause; advice".
    error_name = refusal.partition(":")[0]
    without_advice = refusal.rpartition("; ")[0] or refusal
    cause = COPY.sub(r"its \1", without_advice)
    if error_name in CONNECTION_REMEDIES:
        remedy = CONNECTION_REMEDIES[error_name]
    elif "identity_not_allowed" in cause:
        remedy = NODE_ID
    elif is_encrypted:  # A server that wants a client certificate may just close the connection.
        remedy = "check its scheme, ca, server_name, cert and key"
    else:
        remedy = ADDRESS
    return f"{_as_line(cause)}; {remedy}"


def without(secrets: Iterable[str], text: str) -> str:
    """Redact from a server's error text any secret metadata values that it has echoed."""
    words = set()
    for secret in secrets:
        if secret:
            words.add(secret)
            # A server may echo the token of "Bearer TOKEN" alone. The first word is no secret.
            words.update(secret.split()[1:])
    for word in sorted(words, key=len, reverse=True):
        text = re.sub(rf"(?<!\w){re.escape(word)}(?!\w)", "...", text)
    return text


def _as_line(text: str) -> str:
    return printable(" ".join(text.split())[:CAUSE_CHARACTERS_MAX])
