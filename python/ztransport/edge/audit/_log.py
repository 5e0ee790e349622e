"""The interceptor that writes the audit log."""

from __future__ import annotations

import base64
import fcntl
import json
import logging
import os
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from types import TracebackType
from typing import Final, Literal, Self, get_args

import trio

from ztransport import serving
from ztransport._base.public import public
from ztransport._errors import ConfigurationError, Error, error_reply
from ztransport._formats.files import check_path
from ztransport._formats.updates import warn_if_readable
from ztransport._ztransport import audit_fields, audit_line
from ztransport.config import check_choice, check_range
from ztransport.edge._calls import Call, Event, Proceed, PublicCaller
from ztransport.edge._own_token import REFUSED
from ztransport.edge.audit._file import File, disk
from ztransport.edge.audit._refusals import Refusals
from ztransport.edge.audit._signed_log import LogChanged, SigningKey, Tree, check_order, files_of
from ztransport.grpc import Status

__all__ = ["AuditLog", "OnFailure"]

OnFailure = Literal["refuse", "continue"]
"""What happens to calls while the log cannot be written."""

CHECKPOINT_SECONDS: Final = 1.0
"""Interval between checkpoints while lines are logged, and between retries of a failed write."""

WARNING_SECONDS: Final = 60.0
"""Minimum interval between two log messages about the same write failure."""

FILE_BYTES_MAX: Final = 64 << 20
"""File size at which the log rotates. It bounds start-up time: an edge reads its last files."""

WAITING_BYTES_MAX: Final = 16 << 20
"""Limit of the lines buffered in memory while writes fail. Further lines are counted as lost."""

SUMMARY_SECONDS: Final = 60.0
"""Minimum interval between summary lines, which count the refused calls that the rate limit kept
out of the log.
"""

DENIED: Final = (Status.UNAUTHENTICATED, Status.PERMISSION_DENIED)

UNCERTAIN: Final = (Status.CANCELLED, Status.DEADLINE_EXCEEDED, Status.ABORTED)
"""Statuses after which it is unknown whether a forwarded call took effect."""

_SUMMARY: Final = {
    "actor": "",
    "actor_type": "ANONYMOUS",
    "proof": "NONE",
    "operation": "",
    "resource": "",
    "result": "OMITTED",
    "status": "",
}
"""The fixed fields of a summary line, so that it has the same fields as every other line."""

_FRAME_BYTES: Final = 80
"""Estimated bytes that the timestamp, sequence number and node name add to a line's body."""

_logger = logging.getLogger("ztransport.audit")


@public("ztransport.edge.audit")
class AuditLog:
    """An interceptor that logs every call. Use it with ``async with`` under Trio.

    ``key`` is a file created by ``ztransport audit key``. It also holds the name of this edge. The
    log rotates to a new file after ``file_bytes_max`` bytes.

    While a line or a checkpoint cannot be written, for example because the disk is full,
    ``on_failure="refuse"`` refuses calls and jobs with ``UNAVAILABLE``; ``"continue"`` does not.
    Both write an error to the logger ``ztransport.audit`` and retry every second. Lines are
    buffered in memory meanwhile. If the buffer overflows, the next line reports how many are
    ``lost``.

    Lines for refused calls are rate-limited. Calls above the limit are counted in one summary line
    a minute.

    ``worker`` is the number of this process, if several share the key. It is signed, so that one
    worker's log cannot pass for another's. ``copy`` is called with each line, and must not block.
    """

    def __init__(
        self,
        folder: str | os.PathLike[str],
        key: str | os.PathLike[str],
        *,
        on_failure: OnFailure = "refuse",
        file_bytes_max: int = FILE_BYTES_MAX,
        worker: int | None = None,
        copy: Callable[[bytes], object] | None = None,
    ) -> None:
        if worker is not None:
            check_range("worker", worker, 1, 1 << 16)
        check_choice("on_failure", on_failure, get_args(OnFailure))
        check_range("file_bytes_max", file_bytes_max, 1, 1 << 40)
        check_path("folder", folder)
        self._folder = Path(folder)
        self._key = SigningKey.load(key)
        warn_if_readable(Path(key), "sign a false audit log")
        self._worker, self._copy = worker or 0, copy
        self._writer = _fields(node=self._key.name, **({"worker": worker} if worker else {}))
        self._refusals = Refusals()
        self._summary_at = 0.0
        self._failures_total = self._lost_total = 0
        self._refuses = on_failure == "refuse"
        self._file_bytes_max = file_bytes_max
        self._lock = -1
        self._files: list[File] = []
        """The open files. Lines go to the last; earlier ones await their final checkpoint."""
        self._sequence = 0
        self._lost = 0
        self._second = 0
        """The time of the last line, in whole seconds since 1970."""
        self._second_text = b""
        self._failure: Exception | None = None
        self._warn_at = 0.0
        self._written = trio.Event()
        self._is_saved = True
        """Whether no line was appended since the last checkpoint began. It mirrors `_written`,
        because testing a flag for each line is cheaper than setting that event.
        """
        self._saving = trio.Lock()

    async def __aenter__(self) -> Self:
        """Open the log, and append after its last line.

        Raises `ConfigurationError` if the log was tampered with, is in use, or cannot be opened.
        """
        self._context = self._opened()
        await self._context.__aenter__()
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        """Sign the last lines and close the log. All calls must have ended by now."""
        await self._context.__aexit__(kind, error, traceback)

    async def __call__(self, call: Call, proceed: Proceed) -> bytes:
        """Continue a call, and write its audit lines."""
        if not self._files:
            raise ConfigurationError("the audit log is not open: use it with `async with`")
        if self._failure is not None:
            self._require_writable()
        first, was_started = 0, False

        def record(call: Call, event: Event, jobs: Sequence[int]) -> None:
            nonlocal first, was_started
            was_started = True
            if call.is_idle:  # a poll gets its first line when it finds jobs, or fails
                self._require_writable()
                return
            first = first or self._sequence + 1
            details = {"jobs": list(map(str, jobs)), **call.details} if jobs else call.details
            self._append(audit_fields(call, event, "", first, details))
            # Handing jobs back to the broker goes ahead even if the log cannot be written.
            if self._failure is not None and event != "RETURNED":
                self._require_writable()

        call.recorder = record
        try:
            answer = await proceed(call)
        except BaseException as error:
            self._record_failure(call, error, first, was_started=was_started)
            raise
        if not call.is_idle or "would_refuse" in call.details:
            self._append(audit_fields(call, "SUCCESS", "OK", first, call.details))
        return answer

    _intercept = __call__

    @property
    def is_refusing(self) -> bool:
        """Whether calls are refused now, because the log cannot be written."""
        return self._failure is not None and self._refuses

    @property
    def problem(self) -> str:
        """The reason for failing the readiness probe; empty unless calls are being refused."""
        return "the audit log cannot be written" if self.is_refusing else ""

    def _require_writable(self) -> None:
        if self.is_refusing:
            raise error_reply(
                Status.UNAVAILABLE, "the audit log cannot be written: try again later"
            )

    async def save(self) -> None:
        """Write any buffered lines, and sign a checkpoint that covers all lines."""
        await self._save(closing=False)

    async def _save(self, *, closing: bool) -> None:
        async with self._saving:
            await disk.run(self._refusals.look_at_disk, self._folder)
            self._summarise(closing=closing)
            try:
                await self._close_earlier_files()
                await self._files[0].save(closing=closing)
                if not closing:
                    await self._begin_next_file()
                    await self._close_earlier_files()  # at once, as they may be archived now
            except (OSError, LogChanged) as error:
                self._failed(error)
            else:
                self._works_again()

    def _summarise(self, *, closing: bool) -> None:
        """If one is due, write a line that counts the refused calls which were not logged."""
        now = trio.current_time()
        is_due = now >= self._summary_at and not self._refusals.is_disk_low
        if self._refusals.omitted and (is_due or closing):
            self._summary_at = now + SUMMARY_SECONDS
            _logger.warning("%d refused calls are counted without a line", self._refusals.omitted)
            self._append(_fields(**_SUMMARY, **self._refusals.summary(), peer=""))

    async def _close_earlier_files(self) -> None:
        while len(self._files) > 1:
            await self._files[0].save(closing=True, is_last=False)
            self._files[1].previous = self._files[0].final_digest()
            self._files.pop(0).close()

    async def _begin_next_file(self) -> None:
        file = self._files[-1]
        if file.bytes_count >= self._file_bytes_max:
            path = file.path.with_stem(f"{int(file.path.stem) + 1:06}")
            self._files.append(await disk.run(File, path, self._key, file.worker))
            self._written.set()

    @asynccontextmanager
    async def _opened(self) -> AsyncIterator[None]:
        try:
            await disk.run(self._open)
            await self.save()
            async with serving.tasks() as tasks:
                tasks.start_soon(self._keep_saving)
                try:
                    yield
                finally:
                    tasks.cancel_scope.cancel()
                    with trio.CancelScope(shield=True):
                        await self._save(closing=True)
        finally:
            self._close()

    def _open(self) -> None:
        """Open the log's last two files: the older one may still lack its final checkpoint."""
        self._files.clear()
        try:
            self._folder.mkdir(parents=True, exist_ok=True)
            self._lock = os.open(self._folder, os.O_RDONLY | os.O_CLOEXEC)
            fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            paths = list(files_of(self._folder).values()) or [self._folder / f"{1:06}.jsonl"]
            for path in paths[-2:]:
                self._files.append(
                    file := File(path, self._key, self._worker, is_last=path == paths[-1])
                )
                self._sequence = file.sequence or self._sequence
                self._lost += file.lost
            if len(self._files) > 1 and self._files[1].previous != self._files[0].final_digest():
                check_order(self._files[0].found, self._files[1].found, paths[-2])
        except BlockingIOError:
            raise ConfigurationError(
                f"another process writes the audit log in {self._folder}: give each a folder"
            ) from None
        except LogChanged as error:
            remedy = "keep this folder to find out what happened, and give the edge a new one"
            raise ConfigurationError(f"{error}. To start, {remedy}") from None
        except OSError as error:
            raise ConfigurationError(f"the audit log cannot be opened: {error}") from None

    def _close(self) -> None:
        if missing := self._lost + sum(file.waiting_count for file in self._files):
            _logger.error("%s: the last %d lines are lost", self._folder, missing)
        for file in self._files:
            file.close()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1

    async def _keep_saving(self) -> None:
        while True:
            while self._is_idle():
                with trio.move_on_after(CHECKPOINT_SECONDS):
                    await self._written.wait()
            self._written, self._is_saved = trio.Event(), True
            next_time = trio.current_time() + CHECKPOINT_SECONDS
            await self.save()
            await trio.sleep_until(next_time)

    def _is_idle(self) -> bool:
        """Whether `save` has nothing to write, and nothing to report."""
        if self._written.is_set() or self._failure is not None or self._refusals.omitted:
            return False
        try:
            return not self._files[-1].outside_change()
        except OSError:
            return False

    def _record_failure(
        self, call: Call, error: BaseException, first: int, *, was_started: bool
    ) -> None:
        status, details = _status(call, error), call.details
        result = _result(call, status, was_started=was_started)
        # Log the error text only if the call was not forwarded. Afterwards the text comes from the
        # upstream server, and may quote the payload.
        if not was_started and isinstance(error, Error):
            details.setdefault("reason", error.text)
        # Drop list fields, so that unauthorized callers cannot make the log write long lines.
        if result == "DENIED":
            details = {
                name: value for name, value in details.items() if not isinstance(value, list)
            }
        body = audit_fields(call, result, status.name, first, details)
        was_allowed = "rule" in details and result != "DENIED"
        if was_started or was_allowed or self._admits(call, body):
            self._append(body)

    def _admits(self, call: Call, body: bytes) -> bool:
        """Whether the rate limit on logging refused calls lets this one be logged."""
        address = call.details.get("client_address") or (call.peer.address or "").rpartition(":")[0]
        self._written.set()
        size = len(body) + _FRAME_BYTES
        # Anybody can get any number of names from a public CA, so these count as anonymous.
        actor = "" if isinstance(call.caller, PublicCaller) else call.caller.name
        return self._refusals.admit(str(address), actor, size, time.monotonic())

    def _append(self, body: bytes) -> None:
        file = self._files[-1]
        if len(file.waiting) >= WAITING_BYTES_MAX:
            self._lost += 1
            self._lost_total += 1
            return
        now, suffix = time.time_ns(), self._writer
        if now // 1_000_000_000 != self._second:
            suffix += self._begin_second(now // 1_000_000_000, file.tree)
        if self._lost:
            suffix, self._lost = suffix + _fields(lost=self._lost), 0
        self._sequence += 1
        if self._is_saved:
            self._is_saved = False
            self._written.set()
        line = audit_line(file.tree, self._second_text, now, self._sequence, body, suffix)
        try:
            file.write(line)
        except OSError as error:
            self._failed(error)
        if self._copy is not None:
            self._copy(line)

    def _begin_second(self, second: int, tree: Tree) -> bytes:
        """Update the cached timestamp, and return the ``signature`` field of a second's first line.

        That field signs all earlier lines of the file, so verification can locate a change.
        """
        self._second = second
        self._second_text = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(second)).encode()
        return _fields(signature=base64.b64encode(self._key.sign(tree.root)).decode())

    def _failed(self, error: Exception) -> None:
        self._failure = error
        self._failures_total += 1
        if (now := trio.current_time()) < self._warn_at:
            return
        self._warn_at = now + WARNING_SECONDS
        _logger.error(
            "the audit log in %s cannot be written: %s. %s. %d lines wait, %d more were dropped",
            self._folder,
            error,
            "New calls are refused" if self._refuses else "Calls go on without it",
            sum(file.waiting_count for file in self._files),
            self._lost,
        )

    def _works_again(self) -> None:
        if self._failure is not None and not any(file.waiting for file in self._files):
            self._failure, self._warn_at = None, 0.0
            _logger.warning(
                "the audit log in %s is written again; %d lines are lost", self._folder, self._lost
            )


def _status(call: Call, error: BaseException) -> Status:
    """Return the gRPC status that the client receives when its call ends with ``error``."""
    rest = error.split(trio.Cancelled)[1] if isinstance(error, BaseExceptionGroup) else error
    if rest is not None and not isinstance(rest, trio.Cancelled):
        return Status.of(error._for_caller() if isinstance(error, Error) else error)
    is_late = call.deadline is not None and trio.current_time() >= call.deadline
    return Status.DEADLINE_EXCEEDED if is_late else Status.CANCELLED


def _fields(**values: object) -> bytes:
    """Encode ``values`` as JSON object members with a leading comma, to append to a line."""
    return b"," + json.dumps(values, separators=(",", ":"))[1:-1].encode()


def _result(call: Call, status: Status, *, was_started: bool) -> str:
    # CLOSED is for long-lived streams that the client ends. Every call of an unknown method arrives
    # as a stream, but may be unary, so it counts as a stream only after its first reply.
    is_stream = call.stream is not None and (call.is_retry_safe or call.has_replies)
    if is_stream and status in (Status.CANCELLED, Status.DEADLINE_EXCEEDED):
        return "CLOSED"
    is_denied = status in DENIED and call.details.get("reason") != REFUSED
    # An upstream's own denial has no reason. One with a reason has cut off a running call.
    is_revoked = is_denied and "reason" in call.details and not is_stream
    if was_started and (status in UNCERTAIN or is_revoked):
        return "UNKNOWN"
    return "DENIED" if is_denied else "FAILED"
