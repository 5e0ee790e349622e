"""A node's log: handler failures, refused dialers and connection events.

Peers control how often these happen, so logging is rate-limited. The first line of each kind is
written immediately, and the number of suppressed ones at the end of the interval.
"""

from __future__ import annotations

import logging
import time
import traceback
from collections import Counter
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from ztransport import _errors as errors
from ztransport._base.words import counted

if TYPE_CHECKING:
    from collections.abc import Callable

    from ztransport._errors import Error

INTERVAL_SECONDS: Final = 1.0

KINDS_MAX: Final = 256
"""The maximum number of kinds of log message that are rate-limited separately; all others share one
limit.
"""

OUTAGES_MAX: Final = 16_384
REASONS_MAX: Final = 4
"""The maximum number of unreachable peers that are remembered, and of distinct reasons that are
logged as warnings for each.
"""

REFUSAL_MEMORY_SECONDS: Final = 600.0
"""A cause of gossip's refused handshakes is logged again after it has been absent for this long."""

CLOSED: Final = "the peer closed the connection"
"""The default reason for a disconnect. Without TLS, a killed peer looks like one that closed."""

BLOCKED: Final = (
    "%s: the event loop was blocked for at least %.1f s and sent no keepalives, so peers may have"
    " disconnected: move long work to a thread (to_thread), or to a process if it holds the GIL, or"
    " raise Limits.liveness_timeout_ms and write_stall_ms on both sides (gRPC clients:"
    " grpc.keepalive_timeout_ms and grpc.http2.ping_timeout_ms)"
)

PAUSED: Final = (
    "%s: the event loop was blocked for at least %.1f s and sent no keepalives, so peers may have"
    " disconnected: check whether the process was paused, or lacks CPU time or memory"
)
"""Replaces `BLOCKED` in a process that runs no code of its operator's."""

SLOW: Final = (
    "the synchronous handler of %r took %d ms and held up the event loop: make it async,"
    " and move long work to a thread (to_thread)"
)

TURN_AWAITED: Final = (
    "%s: one-way messages on %r wait because each sender's are handled in turn: if their order does"
    " not matter, register the handler with ordered=False"
)

GOSSIP_SUBJECT: Final = "zt/gossip"
"""The subject of gossip over connections, as in rust/engine/src/members/gossip/mod.rs."""

UNTAKEN: Final = (
    "one-way messages on %r from %s are dropped: nothing handles them; correct the subject, or"
    " handle or subscribe to it"
)

QUERY_RESET: Final = (
    "a dropped stream on %r was reset, because a new call needed its slot: call reset() with an"
    " error on a long-lived stream that you stop reading, as close() keeps its slot until the"
    " handler ends. Further resets are not logged"
)

STREAMS_OUTLAST: Final = (
    "%s: drain() timed out after %g s with %d streams still open: leave the blocks of streams and "
    "of pubsub.subscribe before you drain"
)
DRAIN_TIMED_OUT: Final = (
    "%s: drain() timed out after %g s with %d handlers running or queued, and cancels all but"
    " running threads: give it more time, or pass cancel=False to end only the wait"
)

DRAIN_EXTENDED: Final = (
    "%s: the drain goes on, for up to %g s in all, because %d accepted one-way messages remain:"
    " give a drain_timeout to set another limit"
)

UPLOAD_AWAITED: Final = (
    "the block of the stream %r has waited %g s for its handler to end, and waits on: to leave"
    " sooner, close() the stream in the block. If the handler sends a long response, read it"
)

_BUILT_IN: Final = tuple(
    f"ztransport.{name}"
    for name in ("broker", "gateway", "cli", "_cluster", "tracing", "_broker", "_core.health")
)
"""The modules whose synchronous handlers run none of the program's code, other than an argument."""

_logger = logging.getLogger("ztransport")
_connections = logging.getLogger("ztransport.connections")
_members = logging.getLogger("ztransport.members")


class Log:
    """The log of one loop; `call_later` calls a function with its arguments after an interval."""

    def __init__(self, call_later: Callable[..., object]) -> None:
        # Separate rate limits, so that warnings about subjects that peers choose cannot crowd out
        # handler failures.
        self._handlers = _RateLimited(_logger, call_later)
        self._peers = _RateLimited(_logger, call_later)
        self._connections = _RateLimited(_connections, call_later)
        self._members = _RateLimited(_members, call_later)
        self._outages: dict[tuple[str, str | None], set[str]] = {}
        self._gossip_refusals: dict[tuple[str, str], float] = {}
        self.blocked_text: str = BLOCKED
        self.outages_ended: Counter[str] = Counter()
        """By node, how often a peer that was lost or unreachable has connected again."""

    def failed(self, subject: str, error: BaseException) -> None:
        """Log an unexpected exception from a handler."""
        # Unwrap a gRPC servicer's exception: error trackers deduplicate the original, not a
        # wrapper.
        error = getattr(error, "_servicer_error", error)
        kind = type(error)
        parts = "the handler of %r failed: %s", subject, kind.__name__
        place = subject, kind, _lines(error)
        self._handlers.write(logging.ERROR, parts, place, exc_info=error)

    def slow(self, subject: str, milliseconds: int, handler: object) -> None:
        """Log a program's synchronous handler that has blocked the loop beyond its budget.

        A built-in one is slow only when the whole process is, which no change to it would fix.
        """
        if not _is_built_in(handler):
            self._handlers.write(logging.WARNING, (SLOW, subject, milliseconds), subject)

    def loop_blocked(self, node: str, milliseconds: int) -> None:
        """Log that the event loop was blocked for so long that peers may have disconnected."""
        parts = self.blocked_text, node, milliseconds / 1_000
        self._handlers.write(logging.WARNING, parts, (node, BLOCKED))

    def threads_busy(self, node: str, setting: str, count: int) -> None:
        """Log that a call has waited long for a thread of `ztransport.sync`."""
        parts = "%s: calls wait because all %d threads are busy: raise %s", node, count, setting
        self._handlers.write(logging.WARNING, parts, (node, setting))

    def turn_awaited(self, node: str, subject: str) -> None:
        """Log that a message of `ztransport.sync` has waited long, and only for its turn."""
        self._handlers.write(logging.WARNING, (TURN_AWAITED, node, subject), (node, subject))

    def refused(self, node: str, error: Error) -> None:
        """Log an incoming connection that either side refused. The record has ``error``."""
        kind = type(error)
        parts = "%s: refused: %s: %s", node, kind.__name__, str(error)
        self._connections.write(logging.WARNING, parts, (node, kind), extra={"error": error})

    def untaken(self, subject: str, sender: str | None) -> None:
        """Log that a peer's one-way messages are dropped, for lack of a handler or subscription."""
        if subject == GOSSIP_SUBJECT:  # Members keep sending until they learn of a departure.
            parts = "gossip from %s is dropped: this node is not a member", sender
            self._members.write(logging.INFO, parts, subject)
        else:
            self._peers.write(logging.WARNING, (UNTAKEN, subject, sender), subject)

    def misdirected(self, subject: str, sender: str) -> None:
        """Log that one-way messages are dropped, because their connection is only for gossip."""
        text = (
            "one-way messages on %r from %s are dropped, because their connection carries only"
            " gossip: the sender must connect to this node's address"
        )
        self._peers.write(logging.WARNING, (text, subject, sender), (subject, "misdirected"))

    def abandoned(self, subject: str) -> None:
        """Log that a one-way message is lost, because its handler's task ended before it did."""
        parts = "a one-way message on %r is unfinished: its handler was cancelled", subject
        self._handlers.write(logging.WARNING, parts, (subject, "abandoned"))

    def long_wait(self, subject: str, peer: str | None, milliseconds: int, limit: str) -> None:
        """Log that a message, a request or a stream has waited long for flow control."""
        parts = "%r with %s has waited %d ms for %s", subject, peer, milliseconds, limit
        self._peers.write(logging.WARNING, parts, limit)

    def left_over(self, node: str, count: int, state: str) -> None:
        """Log the one-way messages that a drain or a close has left in ``state``."""
        parts = f"%s: %d one-way messages {state}", node, count
        self._peers.write(logging.WARNING, parts, object())

    def drain_timed_out(self, node: str, seconds: float, handlers: int) -> None:
        """Log that the timeout of a call of `drain` cancels handlers."""
        self._handlers.write(logging.WARNING, (DRAIN_TIMED_OUT, node, seconds, handlers), object())

    def drain_extended(self, node: str, count: int, seconds_max: float) -> None:
        """Log that a drain outlasts its default timeout, to finish one-way messages."""
        self._handlers.write(logging.WARNING, (DRAIN_EXTENDED, node, seconds_max, count), object())

    def upload_awaited(self, subject: str, seconds: float) -> None:
        """Log that the end of an upload's block has waited long for the handler."""
        parts = UPLOAD_AWAITED, subject, seconds
        self._peers.write(logging.WARNING, parts, (subject, UPLOAD_AWAITED))

    def streams_outlast_drain(self, node: str, seconds: float, streams: int) -> None:
        """Log that a call of `drain` has waited in vain for the program's own streams."""
        self._handlers.write(logging.WARNING, (STREAMS_OUTLAST, node, seconds, streams), object())

    def stream_cut(self, subject: str, count: int, why: str) -> None:
        """Log that a stream which the program has dropped ends with unacknowledged messages."""
        text = "a dropped stream on %r ends with %s unacknowledged: %s"
        messages = counted(count, "message")
        self._peers.write(logging.WARNING, (text, subject, messages, why), (subject, text))

    def withheld(self, subject: str, count: int) -> None:
        """Log that a stream was closed normally with its last message unacknowledged."""
        text = (
            "a stream on %r is closed with message %d unacknowledged, so its sender takes that for "
            "unprocessed: read the stream to its end, or call acknowledge(%d) first"
        )
        self._peers.write(logging.WARNING, (text, subject, count, count), (subject, text))

    def query_reset(self, subject: str) -> None:
        """Log that a partly read, dropped stream has given up its slot."""
        with suppress(Exception):  # Log handlers are application code, and may raise.
            _logger.warning(QUERY_RESET, subject)

    def undelivered(self, subject: str, count: int, reason: str) -> None:
        """Log one-way messages that were waiting to be forwarded when their next hop failed."""
        parts = "%d forwarded one-way messages on %r were lost: %s", count, subject, reason
        self._peers.write(logging.WARNING, parts, (subject, "undelivered"))

    def unconfirmed(self, node: str, count: int, reason: str) -> None:
        """Log one-way messages whose connection has broken, or that a Zeebe listener has failed."""
        parts = "%s: %d one-way messages may be lost: %s", node, count, reason
        self._peers.write(logging.WARNING, parts, (node, "unconfirmed"))

    def came(self, node: str, peer: str | None, _: str | None) -> None:
        """Log that a peer has connected or reconnected.

        The end of an outage is a warning as its start was, so that a log shows both or neither.
        """
        self._connections.write(logging.INFO, ("%s: connected with %s", node, peer), object())
        if self._outages.pop((node, peer), None) is not None:
            self.outages_ended[node] += 1
            parts = "%s: %s is reachable again", node, peer
            self._connections.write(logging.WARNING, parts, object())

    def lost(
        self,
        node: str,
        peer: str | None,
        reason: str | None,
        next_ms: int | None,
        is_planned: bool = False,
    ) -> None:
        """Log a lost connection that is redialled: now, or after ``next_ms``.

        A planned end, such as one at the maximum age, is routine, and no warning.
        """
        if is_planned:
            self.left(node, peer, reason)
            return
        self._outage((node, peer))
        when = "now" if next_ms is None else f"in {next_ms} ms"
        parts = "%s: lost %s and redials %s: %s", node, peer, when, reason or CLOSED
        self._connections.write(logging.WARNING, parts, object())

    def unreached(
        self,
        node: str,
        peer: str | None,
        reason: str,
        next_ms: int,
        level: int = logging.WARNING,
    ) -> None:
        """Log a failed dial that is retried after ``next_ms``.

        The peer may never return, so each reason is a warning only once until it reconnects.
        """
        if level == logging.WARNING and not self._is_new_reason((node, peer), reason):
            level = logging.DEBUG
        parts = "%s: cannot reach %s, and redials in %d ms: %s", node, peer, next_ms, reason
        self._connections.write(level, parts, (node, peer, reason, level))

    def _outage(self, outage: tuple[str, str | None]) -> set[str]:
        """Record an outage, and return the reasons that have been logged for it."""
        reasons = self._outages.setdefault(outage, set())
        if len(self._outages) > OUTAGES_MAX:
            del self._outages[next(iter(self._outages))]
        return reasons

    def _is_new_reason(self, outage: tuple[str, str | None], reason: str) -> bool:
        reasons = self._outage(outage)
        if reason in reasons or len(reasons) >= REASONS_MAX:
            return False
        reasons.add(reason)
        return True

    def ejected(self, group: str, peer: str, reason: str) -> None:
        """Log that a group has stopped sending calls to a failing peer."""
        parts = "the group %s avoids %s until it passes a probe: %s", group, peer, reason
        self._connections.write(logging.WARNING, parts, (group, peer))

    def path_avoided(self, group: str, gateway: str, reason: str) -> None:
        """Log that a group's publishes for one broker have left a gateway."""
        parts = "the group %s moves publishes away from %s: %s", group, gateway, reason
        self._connections.write(logging.WARNING, parts, (group, gateway, "path"))

    def restored(self, group: str, peer: str) -> None:
        """Log the end of an ejection: as a warning, so that a log shows both ends or neither."""
        parts = "the group %s uses %s again", group, peer
        self._connections.write(logging.WARNING, parts, (group, peer, "restored"))

    def left(self, node: str, peer: str | None, reason: str | None) -> None:
        """Log the end of a connection that is not redialled."""
        parts = "%s: connection with %s ended: %s", node, peer, reason or CLOSED
        self._connections.write(logging.INFO, parts, object())

    def membership(self, level: int, parts: tuple[object, ...]) -> None:
        """Log a change of a cluster's members or key."""
        self._members.write(level, parts, parts)

    def gossip_dial_failed(self, node: str, error: Error) -> None:
        """Log each cause of a refused handshake once. Gossip itself reports failed members."""
        refusals = errors.TLSError, errors.WrongCluster, errors.ProtocolError
        if not isinstance(error, refusals) or isinstance(error, errors.HandshakeTimeout):
            return
        seen, kind, now = self._gossip_refusals, (node, error.cause), time.monotonic()
        last = seen.pop(kind, None)
        seen[kind] = now
        if len(seen) > OUTAGES_MAX:
            del seen[next(iter(seen))]
        if last is None or now - last > REFUSAL_MEMORY_SECONDS:
            parts = "%s: gossip cannot connect: %s: %s", node, type(error).__name__, str(error)
            self._members.write(logging.WARNING, parts, kind, extra={"error": error})

    def tell_rest(self) -> None:
        """Log the counts of suppressed lines now, as the event loop ends before they are due."""
        for logger in (self._handlers, self._peers, self._connections, self._members):
            logger.write_rest()


class _RateLimited:
    """A logger that writes one line per kind and interval, and counts the suppressed ones."""

    def __init__(self, logger: logging.Logger, call_later: Callable[..., object]) -> None:
        self._logger = logger
        self._call_later = call_later
        self._suppressed: dict[object, _Suppressed] = {}

    def write(self, level: int, parts: tuple[Any, ...], kind: object, **more: Any) -> None:
        if not self._logger.isEnabledFor(level):
            return
        if kind not in self._suppressed and len(self._suppressed) >= KINDS_MAX:
            kind = "others"
        if (known := self._suppressed.get(kind)) is not None:
            known.count += 1
            return
        self._logger.log(level, *parts, **more)
        self._begin_interval(kind, _Suppressed(level, parts))

    def write_rest(self) -> None:
        for suppressed in self._suppressed.values():
            suppressed.write(self._logger)
        self._suppressed.clear()

    def _begin_interval(self, kind: object, suppressed: _Suppressed) -> None:
        self._suppressed[kind] = suppressed
        self._call_later(self._end_interval, kind)

    def _end_interval(self, kind: object) -> None:
        suppressed = self._suppressed.pop(kind, None)
        if suppressed is not None and suppressed.write(self._logger):
            self._begin_interval(kind, suppressed)


class _Suppressed:
    """The count of suppressed lines, and the last line that was written."""

    def __init__(self, level: int, parts: tuple[Any, ...]) -> None:
        self._level = level
        self._words = parts
        self.count = 0

    def write(self, logger: logging.Logger) -> bool:
        """Log and reset the count of suppressed lines; return whether there were any."""
        count, self.count = self.count, 0
        if count:
            text, *arguments = self._words
            # Filters and handlers are application code, whose errors must not end this task.
            with suppress(Exception):
                logger.log(self._level, f"{text} (%d more like this)", *arguments, count)
        return count > 0


def _is_built_in(handler: object) -> bool:
    """Whether a handler is this package's own, and wraps none of the program's, as tracing does."""
    if isinstance(handler, partial):
        return all(map(_is_built_in, filter(callable, (handler.func, *handler.args))))
    return str(getattr(handler, "__module__", "")).startswith(_BUILT_IN)


def _lines(error: BaseException) -> tuple[tuple[str, int], ...]:
    """Return the file and line of every frame of a traceback, to tell different bugs apart.

    The innermost frame alone could be the same for several.
    """
    frames = traceback.walk_tb(error.__traceback__)
    return tuple((frame.f_code.co_filename, line) for frame, line in frames)
