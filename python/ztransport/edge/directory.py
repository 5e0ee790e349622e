"""Names and passwords that an LDAP directory judges."""

from __future__ import annotations

import logging
import math
import ssl
import unicodedata
from contextlib import suppress
from typing import TYPE_CHECKING, Final
from urllib.parse import urlsplit

import ldap3
import trio
from ldap3.core import results
from ldap3.core.exceptions import LDAPException
from ldap3.utils.dn import escape_rdn

from ztransport._checks import check_given
from ztransport._errors import ConfigurationError, ConnectFailed, Rejected
from ztransport._formats.files import check_path
from ztransport.edge.authentication import Remembered
from ztransport.edge.passwords import Basic
from ztransport.edge.trust import client_context
from ztransport.grpc import Status

if TYPE_CHECKING:
    from os import PathLike

REMEMBERED_SECONDS: Final = 60.0
"""How long a directory's answer is remembered."""

ANSWER_SECONDS: Final = 5
"""The longest time that a directory may be silent."""

_logger = logging.getLogger("ztransport.edge")


class Directory(Basic):
    """Knows callers by an LDAP directory, which takes their names and passwords (simple bind).

    Directories do not tell ``Ada`` from ``ada``: callers get their names in lower case. An answer
    is remembered for a minute, and open streams are checked again then. A user cannot log in under
    a name that a file of users has.
    """

    accepts = "names and passwords of the directory (HTTP Basic)"
    source = "directory"

    def __init__(self, url: str, user_dn: str, *, trust: str | PathLike[str] | None = None) -> None:
        """Describe the directory.

        ``url`` is ``ldaps://host`` or ``ldap://host``, where StartTLS comes before any password.
        ``user_dn`` makes a name into an entry, as in ``uid={name},ou=people,dc=example``.
        ``trust`` is a file of certificates that vouch for the directory; without it the machine's
        authorities do.
        """
        super().__init__()
        check_given("url", url)
        check_given("user_dn", user_dn)
        if trust is not None:
            check_path("trust", trust)
        if "{name}" not in user_dn:
            raise ConfigurationError(
                f"user_dn={user_dn!r} has no {{name}}: write uid={{name}},ou=…"
            )
        self._url, self._user_dn = _server_url(url), user_dn
        self._trust = trust
        self._names: Remembered[bool] = Remembered()
        self._told_at = -math.inf

    async def check(self) -> None:
        """Connect to the directory.

        Raises `ConfigurationError` if it cannot be trusted. If it is away, a warning says so.
        """
        try:
            await trio.to_thread.run_sync(self._bind, "", "", abandon_on_cancel=True)
        except ConnectFailed as error:
            _logger.warning("%s", error)

    async def find(self, name: str, password: str) -> tuple[str, float] | None:
        """Return the name as the directory understands it, if the password is right."""
        # To bind without a password is to be anonymous, which a directory may accept (RFC 4513).
        if not name.strip() or not name.isprintable() or not password:
            return None
        # The caller gets the very name that the directory accepts, so two people never share one.
        name = self._canonical(name)
        dn = self._user_dn.replace("{name}", escape_rdn(name))
        try:
            is_right = await trio.to_thread.run_sync(self._bind, dn, password)
        except (ConnectFailed, ConfigurationError) as error:
            if (now := trio.current_time()) >= self._told_at + REMEMBERED_SECONDS:
                self._told_at = now
                _logger.warning("%s", error)
            raise Rejected(
                Status.UNAVAILABLE, "the directory cannot check passwords now: call again later"
            ) from None
        if not is_right:
            return None
        self._names.put(name.encode(), True, math.inf)
        return name, REMEMBERED_SECONDS

    def _canonical(self, name: str) -> str:
        return " ".join(unicodedata.normalize("NFC", name).lower().split())

    def _is_known(self, name: str, /) -> bool:
        return bool(self._names.get(name.encode()))

    def _bind(self, dn: str, password: str) -> bool:
        """Ask whether a password is right; without a name only connect.

        Raises `ConnectFailed` if the directory does not say, or `ConfigurationError`.
        """
        server = ldap3.Server(
            self._url,
            connect_timeout=ANSWER_SECONDS,
            get_info=ldap3.NONE,
            tls=_VerifiedTLS(self._trust),
        )
        connection = ldap3.Connection(
            server, dn or None, password or None, receive_timeout=ANSWER_SECONDS
        )
        try:
            connection.open()
            if not server.ssl:
                connection.start_tls()
            if not dn or connection.bind():
                return True
            code, said = connection.result["result"], connection.result["description"]
        except (LDAPException, OSError) as error:
            raise self._failure(error) from None
        finally:
            with suppress(LDAPException):
                connection.unbind()
            if connection.socket is not None:  # it stays open where no server was reached
                connection.socket.close()
        if code not in WRONG:
            raise ConnectFailed(f"{self._url} does not check passwords: it answers {said}")
        return False

    def _failure(self, error: Exception) -> ConnectFailed | ConfigurationError:
        said = str(error).strip("(),'")
        if "CERTIFICATE_VERIFY_FAILED" in said:
            return ConfigurationError(
                f"{self._url} is not trusted: {said}. Set trust to a file with its authority"
            )
        return ConnectFailed(f"cannot reach {self._url}: {said}. Its users are UNAVAILABLE")


def _server_url(url: str) -> str:
    """Return scheme, host and port. The error does not quote the URL, which may hold a password."""
    with suppress(ValueError):
        parts = urlsplit(url.strip())
        has_more = parts.path.strip("/") or parts.query or parts.fragment or "@" in parts.netloc
        if (
            parts.scheme in {"ldap", "ldaps"}
            and parts.hostname
            and parts.port != 0
            and not has_more
        ):
            return f"{parts.scheme}://{parts.netloc.removesuffix(':')}"
    raise ConfigurationError(
        "the directory's URL is not valid: write ldaps://HOST or ldap://HOST, perhaps with :PORT"
    )


WRONG: Final = {
    results.RESULT_NO_SUCH_OBJECT,
    results.RESULT_INVALID_DN_SYNTAX,
    results.RESULT_INAPPROPRIATE_AUTHENTICATION,
    results.RESULT_INVALID_CREDENTIALS,
}
"""Results of a bind that mean a wrong name or password."""


class _VerifiedTLS(ldap3.Tls):
    """TLS as the standard library does it, which also compares the server's name."""

    def __init__(self, trust: str | PathLike[str] | None) -> None:
        super().__init__(validate=ssl.CERT_REQUIRED)
        self._context = client_context(trust)

    def wrap_socket(self, connection: ldap3.Connection, do_handshake: bool = False) -> None:
        """Begin TLS on the connection's socket; the handshake is done at once."""
        del do_handshake
        connection.socket = self._context.wrap_socket(
            connection.socket, server_hostname=connection.server.host
        )
