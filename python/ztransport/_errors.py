"""Exceptions: one class for each case that a caller would handle differently.

Only `Error.retry_safe` says whether a retry is safe. A class does not: an error may come from a
call that a handler made, or from a connection that ended while the handler ran. Where a built-in
exception has the same meaning, the class also derives from it, so ``except TimeoutError`` works.
"""

import re
import sys
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, ClassVar, Final, Literal, Self, TypeVar

RetryClass = Literal["not_started", "unknown", "failed"]

REJECTED_WIRE_MIN: Final = 0x1000
"""The number that is added to the code of a `Rejected` error on the wire."""

REJECTED_CODE_MAX: Final = 0xFFFF - REJECTED_WIRE_MIN
"""The largest code of a rejection."""

_NESTED_FAILURE: Final = "a call that the handler made has failed"
"""The start of the text that a caller gets instead of an error that has escaped from a handler.
rust/grpc/src/status.rs maps this text to the status UNKNOWN, also after further hops.
"""

NO_CURRENT_TASK: Final = (
    "asyncio reports no current task. If this code runs in one, a library has replaced asyncio's"
    " tasks: remove it. On Python 3.14, nest_asyncio does that, and nest_asyncio2 does not"
)

_KEY_MATERIAL: Final = re.compile(
    r"-----BEGIN.*"
    r"|PRIVATE\+KEY\+\S*"  # an audit key
    r"|\b(?:LS0tLS1|MI[GHI]|MHcC|MC4C)[A-Za-z0-9+/]{56,}.*",  # PEM or DER in base64
    re.DOTALL,
)


_Function = TypeVar("_Function", bound=Callable[..., object])

_handler_callers: Final[set[CodeType]] = set()

_OWN_NAMES: Final = globals()


def calls_handlers(function: _Function) -> _Function:
    """Mark a function that calls or resumes a program's handlers.

    A compiled handler has no Python frame, so its errors seem to be created by this function. The
    function must therefore create none itself that a handler's caller may not see.
    """
    _handler_callers.add(function.__code__)
    return function


def _is_created_by_application() -> bool:
    """Whether the code that is calling an error's constructor is outside the library.

    The library's own handlers, such as the broker's, mark their refusals with `Error.passed_on` or
    create them with `error_reply`.
    """
    # Each frame that is looked at has to be created as an object, so this starts at the caller.
    try:
        frame: FrameType | None = sys._getframe(2)
    except ValueError:
        frame = None
    while frame is not None and (names := frame.f_globals) is _OWN_NAMES:
        frame = frame.f_back
    if frame is None:  # Only a compiled program's own thread has no frame at all.
        return True
    is_library = str(names.get("__name__")).partition(".")[0] == __package__
    return not is_library or frame.f_code in _handler_callers


def redacted(text: str) -> str:
    """Return a message with any private keys or PEM blocks in it replaced by a placeholder."""
    return _KEY_MATERIAL.sub("(key material, not shown)", text)


class Error(Exception):
    """The base class of all exceptions of this package.

    ``retry`` is the state of the work: ``"not_started"`` (a retry is safe), ``"unknown"`` or
    ``"failed"`` (it started and failed). Decide on a retry by `retry_safe`, not by the class.

    A handler raises one with a text, and optionally with another ``retry`` than its class has::

        raise zt.Overloaded("the queue is full")
    """

    fault_code: int = 1
    """The code that is sent to the peer when a handler raises this."""

    retry_default: ClassVar[RetryClass] = "failed"
    """The value of `retry` for errors of this class that are created without one."""

    peer: str | None = None
    """The peer involved: its address, and its node id if known."""

    remedy: str = ""
    """A suggested fix; may be empty."""

    headers: tuple[tuple[str, bytes], ...] = ()
    """The headers of a gRPC server's response, as in `GrpcReply`."""

    trailers: tuple[tuple[str, bytes], ...] = ()
    """The trailers of a gRPC server's response, as in `GrpcReply`."""

    _call: tuple[str, str, str] | tuple[str, str, str, float | None] | None = None
    """The failed call: its kind, its subject, its peer and, for a request, its timeout."""

    _is_passed_on = False

    _defect: Literal["bad_gateway", "reply_count"] | None = None
    """Set by the gRPC client for HTTP 502 to 504, or a wrong number of replies to a unary call."""

    _operator_remedy = ""
    """Set if only an edge's operator can prevent this error. It is logged there, and not sent."""

    _is_deliberate = True
    """Whether application code created this error. `__init__` decides, and only an application's
    subclass can skip that method. The Rust extension clears it on the errors that it creates.
    """

    def __init__(self, text: str = "", retry: RetryClass | None = None) -> None:
        super().__init__(text)
        self._is_deliberate = _is_created_by_application()
        self.text = text
        """The message, without the `remedy` and the `request` that ``str()`` appends."""
        self.cause = text
        """The cause of the failure, in one line."""
        self.retry: RetryClass = self.retry_default if retry is None else retry
        """The state of the work: ``"not_started"``, ``"unknown"`` or ``"failed"``."""

    @property
    def request(self) -> str:
        """The failed call, with its subject, peer and timeout; may be empty."""
        if self._call is None:
            return ""
        kind, subject, peer, *timeout = self._call
        bound = f", timeout={_rounded(timeout[0])}" if timeout else ""
        return f"{kind} {subject!r} to {peer}{bound}"

    def __str__(self) -> str:
        # Do not repeat a remedy that the text already ends with.
        advice = "" if self.text.endswith(self.remedy) else f"; {self.remedy}"
        call = f" ({self.request})" if self._call else ""
        return f"{self.text}{advice}{call}"

    @property
    def retry_safe(self) -> bool:
        """Whether the work was never started, so that a retry cannot do it twice."""
        return self.retry == "not_started"

    def passed_on(self) -> Self:
        """Propagate this error unchanged to a handler's caller: ``raise error.passed_on()``.

        Otherwise an error that the library has raised inside a handler is logged. The caller gets
        neither its text nor a `Rejected`'s code, and `retry_safe` is false, because the handler may
        have done work before the error.

        An error that is passed on keeps its `retry_safe`, so a group may run the handler again. A
        handler that has done work must pass on only `Rejected`.

        In place of an error that is not passed on, the caller gets `HandlerFailure`, or over gRPC
        ``UNKNOWN``. Only `Overloaded`, `DeadlineExceeded`, `ShuttingDown` and `ConnectionLost` keep
        their class, and `ConnectFailed` becomes `ConnectionLost`. Even a handler's own
        `ConfigurationError` is hidden, because its text can name local files.
        ``expose_errors=True`` sends the text, which is always cut to 1,024 bytes.

        An exception group with a single `Error` counts as that error. The same rules hold for
        stream handlers, and for ``reply.fault(error.passed_on())``.
        """
        self._is_passed_on = True
        return self

    def _retry_after_handler(self) -> RetryClass:
        """Return the `retry` value to send to the caller of a handler that raised this error.

        If the library raised it, "not_started" says only that one operation inside the handler has
        not started. The handler may have done work before that operation, so the caller gets
        "unknown".
        """
        return "unknown" if self.retry_safe and self._has_escaped() else self.retry

    def _has_escaped(self) -> bool:
        """Whether a handler that raises this error has not chosen it as its reply.

        An error is a reply only if the program has created it or passed it on, or if it answers a
        forwarded request. So an error that nobody has marked stays in the handler's process.
        """
        if self._is_deliberate or self._is_passed_on:
            return False
        return self._call is None or self._call[0] != "forward"

    def _for_caller(self, is_exposed: bool = False) -> "Error":
        """Return what the caller of a handler gets if that raises this error."""
        if not self._has_escaped():
            if self._is_deliberate or self._is_passed_on or is_exposed:
                return self
            # The error is from `Message.forward`. Its text names the next hop, so only the cause is
            # sent, as the engine does for a forward that fails later.
            sent = Error(self.cause, self.retry)
            sent.fault_code = self.fault_code
            return sent.passed_on()
        # The error's text is hidden, because it may name internal services. The text of
        # `NotSupported` is kept, because it only describes the handler's code.
        has_text = is_exposed or isinstance(self, NotSupported)
        text = f"{_NESTED_FAILURE}: {self.text}" if has_text else _NESTED_FAILURE
        sent = HandlerFailure(text, self._retry_after_handler())
        # The caller gets the fault code only if it reports an outage. Any other code describes the
        # nested call, but the caller would apply it to its own.
        outages = ConnectionLost, DeadlineExceeded, Overloaded, ShuttingDown
        if any(self.fault_code == kind.fault_code for kind in outages):
            sent.fault_code = self.fault_code
        return sent.passed_on()

    def _is_regular(self) -> bool:
        """Whether this error is a handler's intended reply, and so is not logged as a failure."""
        if self._is_passed_on:
            return True
        # An error with the fault code of `HandlerFailure` is always logged, because the caller is
        # told to look into this node's log.
        return not self._has_escaped() and self.fault_code != HandlerFailure.fault_code


class HandlerFailure(Error):
    """The peer's handler raised an unexpected exception, or returned no bytes.

    That includes a `Rejected` from the handler's own call to another node, unless the handler
    relays that error with `Error.passed_on`.

    Unless ``retry_safe`` is true, retry only work that is idempotent.
    """


class NoHandler(Error, LookupError):
    """The peer has no handler for this subject.

    If ``retry_safe`` is true, retry once a handler is registered.
    """

    fault_code = 2
    retry_default: ClassVar[RetryClass] = "not_started"


class NotAuthorized(Error, PermissionError):
    """The caller is not allowed to do this."""

    fault_code = 3
    retry_default: ClassVar[RetryClass] = "not_started"


class DeadlineExceeded(Error, TimeoutError):
    """The deadline passed before the reply arrived. The work may or may not have been done."""

    fault_code = 4
    retry_default: ClassVar[RetryClass] = "unknown"


class Overloaded(Error):
    """The peer has no capacity now. Retry later if ``retry_safe`` is true, as it usually is."""

    fault_code = 5
    retry_default: ClassVar[RetryClass] = "not_started"


class ShuttingDown(Error):
    """The peer or this node is shutting down. If ``retry_safe`` is true, call another peer.

    Otherwise the shutdown may have cut off a handler that had begun its work.
    """

    fault_code = 6
    retry_default: ClassVar[RetryClass] = "not_started"


class ProtocolError(Error):
    """One side violated the protocol, and the connection was closed."""

    fault_code: int = 7
    retry_default: ClassVar[RetryClass] = "unknown"


class WrongCluster(Error, ConnectionError):
    """The peer has another cluster name."""

    fault_code = 9
    retry_default: ClassVar[RetryClass] = "not_started"


class LimitExceeded(Error):
    """A named limit was reached, for example by a message larger than the peer accepts.

    A retry of a call that is too large fails again. If the reply was too large, the handler has
    run, and ``retry_safe`` is false.
    """

    fault_code = 10
    retry_default: ClassVar[RetryClass] = "not_started"

    _limit: str | None = None
    """The name of the limit, if this node has refused the call. A group decides by it."""


def _checked_code(code: Any) -> int:
    """Return the code of a rejection as an integer, or raise if it is none."""
    if type(code).__name__ == "StatusCode":  # grpcio's enum, whose values are (code, name)
        code = code.value[0]
    if not (isinstance(code, int) and 0 <= code <= REJECTED_CODE_MAX):
        wrong = f"a rejection's code must be from 0 to {REJECTED_CODE_MAX}, not {code!r}"
        raise ConfigurationError(f'{wrong}: write Rejected(404, "no such order")')
    return code


class Rejected(Error):
    """A handler rejected the call, with an application-defined code and text.

    The caller gets an equal exception; a handler in between relays it with `passed_on`. The code is
    from 0 to 61,439. A retry gets the same result until the cause is gone. From a gRPC server, they
    are the code and the message of its status.

    Example::

        raise zt.Rejected(404, "no such order")
    """

    def __init__(self, code: int, text: str = "", retry: RetryClass | None = None) -> None:
        if type(code) is not int or not 0 <= code <= REJECTED_CODE_MAX:
            code = _checked_code(code)
        super().__init__(text, retry)
        self.code = code
        """The application's code, or the status code of a gRPC server."""
        self.fault_code = REJECTED_WIRE_MIN + code

    def __str__(self) -> str:
        return f"rejected with code {self.code}: {super().__str__()}"

    def __reduce__(self) -> tuple[type["Rejected"], tuple[int, str], dict[str, object]]:
        return type(self), (self.code, self.text), self.__dict__


def error_reply(code: int, text: str) -> Rejected:
    """Return a `Rejected` that one of the library's own handlers means for its caller."""
    return Rejected(code, text).passed_on()


class QuorumMissed(Error):
    """Too few nodes have replied to `Group.request_all`. Some may have done the work.

    It is ``retry_safe`` if too few nodes were connected, because nothing was sent then.
    """

    retry_default: ClassVar[RetryClass] = "unknown"

    def __init__(self, text: str = "", retry: RetryClass | None = None) -> None:
        super().__init__(text, retry)
        self.results: dict[str, bytes | Error] = {}
        """Each peer's reply or `Error`, by name."""


class ConnectionLost(Error, ConnectionError):
    """The connection closed before the reply arrived.

    Check ``retry_safe``: it is false once the call may have reached a handler.
    """

    fault_code: int = 11
    retry_default: ClassVar[RetryClass] = "unknown"


class Closed(ConnectionLost):
    """This side has closed the peer, the stream or the node."""

    retry_default: ClassVar[RetryClass] = "not_started"


class ConnectFailed(Error, ConnectionError):
    """No connection could be made: refused, unreachable or unknown."""

    fault_code = 11
    retry_default: ClassVar[RetryClass] = "not_started"


class WouldBlock(Error, BlockingIOError):
    """There is no credit, buffer space or connection now. If ``retry_safe``, wait and retry."""

    fault_code = 5
    retry_default: ClassVar[RetryClass] = "not_started"


class NotSupported(Error, NotImplementedError):
    """The peer or this event loop does not support the operation."""

    retry_default: ClassVar[RetryClass] = "not_started"


class ConfigurationError(Error, ValueError):
    """An argument or setting is invalid. The message says how to fix it."""

    retry_default: ClassVar[RetryClass] = "not_started"

    def __init__(self, text: str = "", retry: RetryClass | None = None) -> None:
        # The text may quote a value, which could be a key that was passed in the wrong place.
        super().__init__(redacted(str(text)), retry)

    def _has_escaped(self) -> bool:
        """Keep this error's text from a handler's caller, unless `passed_on` was called.

        The text names local files and addresses.
        """
        return not self._is_passed_on


class AlreadyAnswered(Error, RuntimeError):
    """The message was already replied to, deferred or forwarded."""


class WrongThread(Error, RuntimeError):
    """A node was used from a thread other than that of its event loop."""

    retry_default: ClassVar[RetryClass] = "not_started"


class UsedAfterFork(Error, RuntimeError):
    """A node was used in a child process after ``os.fork``.

    Both processes would use the same sequence numbers and nonces: open a node in the child.
    """

    retry_default: ClassVar[RetryClass] = "not_started"


class TLSError(Error, ConnectionError):
    """A TLS failure; the base class of the more specific ones.

    It can also end a connection with running calls, so check ``retry_safe``.
    """

    retry_default: ClassVar[RetryClass] = "not_started"


class UntrustedIssuer(TLSError):
    """A certificate is not signed by a trusted CA."""


class CertificateExpired(TLSError):
    """A certificate is no longer valid, or a clock is wrong."""


class CertificateNotYetValid(TLSError):
    """A certificate is not valid yet, or a clock is wrong."""


class NameMismatch(TLSError):
    """The listener's certificate does not hold the name that was dialled."""


class CertificateRevoked(TLSError):
    """A certificate was revoked by its issuer."""


class WrongKeyUsage(TLSError):
    """A certificate is not for this use: listening, dialling or signing handshakes."""


class CertificateVersion(TLSError):
    """A certificate has an X.509 version below 3, which has no extensions.

    The other side learns only that its certificate is unacceptable and raises `TLSError`.
    """


class IdentityNotAllowed(TLSError):
    """None of the peer's verified names is allowed, or matches its node id or role."""


class ClientCertificateRequired(TLSError):
    """The listener requires a certificate and the dialer has none."""


class PlaintextPeer(TLSError):
    """The peer speaks plaintext where TLS is expected."""


class TLSPeer(TLSError):
    """The peer speaks TLS where plaintext is expected."""


class ProtocolVersionRefused(TLSError):
    """The two sides share no version of TLS (only 1.3 is supported) or of ZT."""


class ALPNRefused(TLSError):
    """The two sides share no application protocol, or a proxy that ends TLS has confirmed none."""


class HandshakeTimeout(TLSError, TimeoutError):
    """The TLS handshake or the HELLO exchange did not finish in time."""


# Tracebacks and pickles name a public class as programs import it. Older pickles name this module.
for _kind in list(globals().values()):
    if isinstance(_kind, type) and issubclass(_kind, Error):
        _kind.__module__ = "ztransport"


class ListenFailed(ConfigurationError, OSError):
    """An address could not be bound. Catch it as an `OSError`, whose ``errno`` has the reason."""

    def __reduce__(self) -> tuple[type["ListenFailed"], tuple[str], dict[str, object]]:
        return type(self), (self.text,), {**self.__dict__, "errno": self.errno}


# Nothing raises these names, but pickles from 0.15.0 and older use them, and must still load.
_MessageStalled, _MetadataTooLarge = ConnectionLost, LimitExceeded


def _rounded(seconds: float | None) -> float | None:
    """Round a timeout for display, because a retry gets whatever time remains."""
    if seconds is None:
        return None
    return float(f"{seconds:.3g}") if seconds < 1 else round(seconds, 3)
