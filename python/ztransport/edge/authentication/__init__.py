"""Authenticates a call by its credentials: a token, a password or a certificate.

    authentication = Authentication(
        [Tokens("https://login.example", "orders"), Passwords("users"), Certificates()]
    )
    await authentication.check()

Each authenticator handles one kind of credentials, and the first one that accepts them identifies
the caller. A call without any stays anonymous, and a later interceptor decides about it.
"""

from ztransport.edge._credentials import ClientCertificate, Proven, Remembered, Shown, refused
from ztransport.edge.authentication._interceptor import Authentication, Authenticator, Certificates
from ztransport.edge.authentication._proxy import FORWARDED_FOR, Proxy

__all__ = [
    "FORWARDED_FOR",
    "Authentication",
    "Authenticator",
    "Certificates",
    "ClientCertificate",
    "Proven",
    "Proxy",
    "Remembered",
    "Shown",
    "refused",
]
