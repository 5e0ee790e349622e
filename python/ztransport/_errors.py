"""The exceptions as the library's modules and old pickles import them, and their helpers.

`ztransport` defines the public ones, before it imports any module.
"""

import re
import sys
from typing import Final

from ztransport import ALPNRefused as ALPNRefused
from ztransport import AlreadyAnswered as AlreadyAnswered
from ztransport import CertificateExpired as CertificateExpired
from ztransport import CertificateNotYetValid as CertificateNotYetValid
from ztransport import CertificateRevoked as CertificateRevoked
from ztransport import CertificateVersion as CertificateVersion
from ztransport import ClientCertificateRequired as ClientCertificateRequired
from ztransport import Closed as Closed
from ztransport import ConfigurationError as ConfigurationError
from ztransport import ConnectFailed as ConnectFailed
from ztransport import ConnectionLost as ConnectionLost
from ztransport import DeadlineExceeded as DeadlineExceeded
from ztransport import Error as Error
from ztransport import HandlerFailure as HandlerFailure
from ztransport import HandshakeTimeout as HandshakeTimeout
from ztransport import IdentityNotAllowed as IdentityNotAllowed
from ztransport import LimitExceeded as LimitExceeded
from ztransport import NameMismatch as NameMismatch
from ztransport import NoHandler as NoHandler
from ztransport import NotAuthorized as NotAuthorized
from ztransport import NotSupported as NotSupported
from ztransport import Overloaded as Overloaded
from ztransport import PlaintextPeer as PlaintextPeer
from ztransport import ProtocolError as ProtocolError
from ztransport import ProtocolVersionRefused as ProtocolVersionRefused
from ztransport import Reject as Reject
from ztransport import Rejected as Rejected
from ztransport import ShuttingDown as ShuttingDown
from ztransport import TLSError as TLSError
from ztransport import TLSPeer as TLSPeer
from ztransport import UntrustedIssuer as UntrustedIssuer
from ztransport import UsedAfterFork as UsedAfterFork
from ztransport import WouldBlock as WouldBlock
from ztransport import WrongCluster as WrongCluster
from ztransport import WrongKeyUsage as WrongKeyUsage
from ztransport import WrongThread as WrongThread

_KEY_MATERIAL: Final = re.compile(
    r"-----BEGIN.*"
    r"|PRIVATE\+KEY\+\S*"  # an audit key
    r"|\b(?:LS0tLS1|MI[GHI]|MHcC|MC4C)[A-Za-z0-9+/]{56,}.*",  # PEM or DER in base64
    re.DOTALL,
)


_LIBRARY: Final = re.compile(r"ztransport(?!\.(broker|gateway|edge)\b)(\.|$)")
"""Matches the modules whose errors count as the library's, not as a handler's own.

Broker, gateway and edge are excluded, because they are handlers themselves.
"""


def is_created_by_application() -> bool:
    """Whether the code that is calling an error's constructor is outside the library."""
    frame = sys._getframe().f_back
    while frame is not None and frame.f_globals.get("__name__") == "ztransport":
        frame = frame.f_back
    return frame is not None and not _LIBRARY.match(str(frame.f_globals.get("__name__")))


def redacted(text: str) -> str:
    """Return a message with any private keys or PEM blocks in it replaced by a placeholder."""
    return _KEY_MATERIAL.sub("(key material, not shown)", text)


class _MessageStalled(ConnectionLost, ProtocolError):
    """The connection was lost inside a message. Check ``retry_safe`` before you retry.

    It is also a `ProtocolError`, which is what programs for earlier releases catch.
    """


class ListenFailed(ConfigurationError, OSError):
    """An address could not be bound. Catch it as an `OSError`, whose ``errno`` has the reason."""

    def __reduce__(self) -> tuple[type["ListenFailed"], tuple[str], dict[str, object]]:
        return type(self), (self.text,), {**self.__dict__, "errno": self.errno}
