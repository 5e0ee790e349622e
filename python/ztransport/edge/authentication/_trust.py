"""The TLS client context for connections to identity providers and LDAP directories."""

from __future__ import annotations

import logging
import os
import ssl
from functools import lru_cache
from os import PathLike

from ztransport._errors import ConfigurationError
from ztransport._ztransport import Material

_logger = logging.getLogger("ztransport.edge")


def client_context(trust: str | PathLike[str] | None) -> ssl.SSLContext:
    """Trust the CAs in a file as a node does, or the system's. Raises `ConfigurationError`."""
    if trust is None or (trust == "system" and not os.path.lexists(trust)):
        context, has_partial_chain = ssl.create_default_context(), True
    else:
        context, has_partial_chain = _context_for(trust)
    # The default flags differ between versions of Python, so none of them is kept. With
    # PARTIAL_CHAIN, OpenSSL ends a path at the first trusted certificate and skips the constraints
    # of a trusted root above it, so that flag is set only where it is needed.
    context.verify_flags = ssl.VERIFY_X509_TRUSTED_FIRST
    if has_partial_chain:
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    return context


def _context_for(file: str | PathLike[str]) -> tuple[ssl.SSLContext, bool]:
    try:
        certificates, has_partial_chain, warnings, errors = Material.read_trust(file)
        if certificates:
            context = ssl.create_default_context(cadata=b"".join(certificates))
        else:  # Without CAs, the default context would trust those of the system.
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    except (OSError, ValueError) as error:
        # No password belongs to this file, so the usual remedy for an encrypted store would not do.
        reason = str(error).replace("give private_key_password", "export its CAs as PEM")
        raise ConfigurationError(f"trust is no file of certificates: {reason}") from None
    _log_once(logging.WARNING, *warnings)
    _log_once(logging.ERROR, *errors)
    return context, has_partial_chain


@lru_cache(64)
def _log_once(level: int, *defects: str) -> None:
    """Log a file's defects, but not again for each connection that reads the file."""
    for defect in defects:
        _logger.log(level, "%s", defect)
