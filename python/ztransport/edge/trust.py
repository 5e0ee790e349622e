"""The TLS client context for connections to identity providers and LDAP directories."""

from __future__ import annotations

import ssl
from typing import TYPE_CHECKING

from ztransport._errors import ConfigurationError
from ztransport._ztransport import Material

if TYPE_CHECKING:
    from os import PathLike


def client_context(trust: str | PathLike[str] | None) -> ssl.SSLContext:
    """Trust the CAs in a file, or the system's. Raises `ConfigurationError`."""
    try:
        certificates = None if trust is None else b"".join(Material.read_certificates(trust))
        return ssl.create_default_context(cadata=certificates)
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"trust is no file of certificates: {error}") from None
