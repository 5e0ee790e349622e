"""A token endpoint for installations without an identity provider (OAuth 2.0, RFC 6749 4.4).

Usage::

    issuer = Issuer(Passwords("users"), "token-keys.json")
    async with open_token_endpoint("0.0.0.0:8443", issuer, tls=tls, audit=audit):
        ...  # an edge with Authentication([issuer])
"""

from ztransport.edge.token_endpoint.issuer import Issuer
from ztransport.edge.token_endpoint.server import open_token_endpoint

__all__ = ["Issuer", "open_token_endpoint"]
