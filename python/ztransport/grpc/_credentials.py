"""A replacement for ``grpc.ssl_server_credentials`` that returns a `TLSConfig`."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Any

from ztransport._base.public import public
from ztransport._errors import ConfigurationError
from ztransport._tls.settings import TLSConfig


@dataclass(frozen=True, kw_only=True)
class ServerCredentials(TLSConfig):
    """A `TLSConfig` that may have several certificates."""

    _others: tuple[tuple[bytes, bytes], ...] = field(default=(), repr=False)

    def _other_certificates(self) -> list[tuple[bytes, bytes]]:
        return list(self._others)


@public("ztransport.grpc")
def ssl_server_credentials(
    private_key_certificate_chain_pairs: Iterable[tuple[bytes, bytes]],
    root_certificates: bytes | None = None,
    require_client_auth: bool = False,
) -> TLSConfig:
    """Stand in for ``grpc.ssl_server_credentials``; the result is for ``add_secure_port``.

    Keys and certificates are PEM. Of several pairs, a client gets the first that has the server
    name that it sent, or else the first. With ``require_client_auth`` it needs a certificate that
    ``root_certificates`` verify; without, it is not asked for one.

    Raises `ConfigurationError`, a `ValueError`, if there is no pair, or if client authentication
    has no ``root_certificates``.
    """
    given: list[Any] = list(private_key_certificate_chain_pairs or ())
    if not given or not all(isinstance(pair, tuple | list) and len(pair) == 2 for pair in given):
        raise ConfigurationError("give a list of at least one (private_key, certificate_chain)")
    if require_client_auth and not root_certificates:
        raise ConfigurationError("require_client_auth needs root_certificates to verify clients")
    (chain, key), *others = [(_pem(chain), _pem(key)) for key, chain in given]
    return ServerCredentials(
        certificate_chain=chain,
        private_key=key,
        trust=(_pem(root_certificates),) if require_client_auth else ("chain",),
        client_auth="required" if require_client_auth else "none",
        profile="grpcio",
        _others=tuple(others),
    )


def _pem(given: object) -> bytes:
    """Return PEM as bytes, because `TLSConfig` would read a non-PEM string as a path or keyword."""
    if isinstance(given, str):
        return given.encode()
    if not isinstance(given, bytes):
        raise ConfigurationError(
            f"keys and certificates must be PEM bytes, not {type(given).__name__}"
        )
    return given
