"""``--workers N``: a supervisor that keeps N forked processes serving one port.

A worker's standard input and output are pipes to the supervisor. It prints its addresses once it
listens, and shuts down when its input is closed, so it also ends if the supervisor is killed.
"""

from __future__ import annotations

import json
import logging
import math
import os
import selectors
import signal
import socket
import sys
import time
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from ztransport._errors import ConfigurationError
from ztransport.cli._output import Output
from ztransport.cli._settings import Setting, Worker
from ztransport.cli._values import COUNT, HOST_AND_PORT
from ztransport.config import check_range
from ztransport.serving import _REPEAT_SECONDS, _discard_input

if TYPE_CHECKING:
    from ztransport.cli._settings import Settings

WORKERS: Final = Setting(
    "workers",
    COUNT,
    "Number of worker processes, which share the port of --listen. Each worker serves metrics on "
    "a separate port, counting up from --metrics.",
    1,
    heading="Server",
)
WORKERS_MAX: Final = 256

SHARED_PORTS: Final = ("listen", "token_endpoint")
"""Settings with an address that all workers listen on."""

STABLE_SECONDS: Final = 10.0
RESTART_SECONDS_MIN: Final = 0.1
RESTART_SECONDS_MAX: Final = 5.0
"""A worker process that exits within `STABLE_SECONDS` of its start is restarted after a pause,
which doubles from the minimum to the maximum.
"""

EXIT_SECONDS: Final = 10.0
"""How long a worker may outlast ``--drain-timeout`` before it is killed."""

SIGNALS: Final = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
STDIN, STDOUT = 0, 1
READ_BYTES: Final = 65_536

_logger = logging.getLogger("ztransport")


@dataclass
class _Worker:
    number: int
    pid: int = 0
    """The worker's process id; 0 while it is not running."""
    stdin: int = -1
    stdout: int = -1
    line: bytes = b""
    """The output that the worker has printed so far: its line with the addresses."""
    started_at: float = 0.0
    start_at: float = math.inf
    pause: float = 0.0

    @property
    def is_ready(self) -> bool:
        return b"\n" in self.line


def fork_workers(settings: Settings) -> None:
    """Fork the workers, and return in each with adjusted settings. The supervisor never returns.

    With one worker there is no supervisor. Raises `ConfigurationError`.
    """
    check_range("--workers", settings["workers"], 1, WORKERS_MAX)
    if settings["workers"] == 1:
        return
    with ExitStack() as stack:
        for name in SHARED_PORTS:
            if name in settings.table and settings[name]:
                settings.given[name] = _reserve(stack, settings.table[name].flag, settings[name])
        output = Output()
        number = _Supervisor(settings, stack, output).run()
    settings.worker = Worker(number, output)
    settings.given["end_with_stdin"] = True
    if "audit" in settings.given:
        settings.given["audit"] = str(Path(settings["audit"], f"worker-{number}"))
    if (metrics := settings["metrics"]) and metrics[1]:
        host, port = metrics
        settings.given["metrics"] = settings.table["metrics"].parse(
            f"{host}:{port + number - 1}", "--metrics with --workers"
        )


def _reserve(stack: ExitStack, flag: str, address: str) -> str:
    """Reserve a port across worker restarts, and return the address with the actual port.

    The socket has no ``SO_REUSEPORT``, so this fails if another server listens there, instead of
    sharing that server's port.
    """
    if address.startswith("unix:"):
        text = "processes cannot share a Unix socket's path"
        raise ConfigurationError(f"--workers needs {flag} HOST:PORT: {text}")
    try:
        host, port = HOST_AND_PORT.parse(address)
        family, kind, _, _, place = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        placeholder = stack.enter_context(socket.socket(family, kind))
        placeholder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        placeholder.bind(place)
    except (OSError, ValueError) as error:
        raise ConfigurationError(f"{flag} {address}: {error}: choose another address") from None
    return f"{address.rpartition(':')[0]}:{placeholder.getsockname()[1]}"


class _Supervisor:
    """Starts, restarts and stops the workers.

    ``stack`` undoes its signal handlers and closes its sockets, which each worker does after the
    fork.
    """

    def __init__(self, settings: Settings, stack: ExitStack, output: Output) -> None:
        self._output = output
        # Hold standard output until the addresses are printed, so that no audit line precedes them.
        output.lock()
        self._workers = [_Worker(number + 1) for number in range(settings["workers"])]
        self._drain_seconds: float = settings["drain_timeout"]
        self._is_announced = self._is_stopping = False
        self._kill_at = math.inf
        self._exit_code = 0
        self._selector = stack.enter_context(selectors.PollSelector())
        self._signals, writer = map(stack.enter_context, socket.socketpair())
        writer.setblocking(False)
        stack.callback(signal.set_wakeup_fd, signal.set_wakeup_fd(writer.fileno()))
        for number in SIGNALS:
            stack.callback(signal.signal, number, signal.signal(number, lambda *_: None))
        # If the parent process has left SIGCHLD ignored, the kernel discards exit statuses.
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        self._selector.register(self._signals, selectors.EVENT_READ)
        if settings["end_with_stdin"]:
            self._selector.register(STDIN, selectors.EVENT_READ)

    def run(self) -> int:
        """Supervise the workers until all have ended, then exit the process.

        It returns only in a newly forked worker, with that worker's number.
        """
        # Start the first worker alone, so that a configuration error is reported only once.
        self._workers[0].start_at = 0.0
        while not self._is_stopping or any(worker.pid for worker in self._workers):
            for worker in self._workers:
                if worker.start_at <= time.monotonic() and self._fork(worker):
                    return worker.number
            self._wait()
        sys.exit(self._exit_code)

    def _fork(self, worker: _Worker) -> bool:
        """Fork a worker. Return `True` in the child and `False` in the supervisor."""
        (stdin, worker.stdin), (worker.stdout, stdout) = os.pipe(), os.pipe()
        worker.line, worker.start_at, worker.started_at = b"", math.inf, time.monotonic()
        worker.pid = os.fork()
        if worker.pid == 0:
            os.dup2(stdin, STDIN)
            os.dup2(stdout, STDOUT)
            for end in (end for worker in self._workers for end in (worker.stdin, worker.stdout)):
                if end >= 0:
                    os.close(end)
        else:
            self._selector.register(worker.stdout, selectors.EVENT_READ, worker)
        os.close(stdin)
        os.close(stdout)
        return worker.pid == 0

    def _wait(self) -> None:
        due = min(self._kill_at, *(worker.start_at for worker in self._workers))
        timeout = None if due == math.inf else min(max(0.0, due - time.monotonic()), 3_600)
        for key, _ in self._selector.select(timeout):
            if key.data is not None:
                self._read(key.data, os.read(key.fd, READ_BYTES))
            elif key.fileobj is self._signals:
                self._handle(set(os.read(key.fd, READ_BYTES)))
            elif not _discard_input():
                self._selector.unregister(STDIN)
                self._stop(self._drain_seconds + EXIT_SECONDS)
        if self._kill_at <= time.monotonic():
            self._kill_at = math.inf
            self._signal_all(signal.SIGKILL)

    def _handle(self, numbers: set[int]) -> None:
        if numbers == {signal.SIGHUP}:
            self._signal_all(signal.SIGHUP)
        elif self._is_stopping:
            self._stop(0.0)  # a second signal kills the workers, as it does a single process
        else:
            time.sleep(_REPEAT_SECONDS)
            with suppress(BlockingIOError):  # discard the repeats of the signal
                self._signals.recv(READ_BYTES, socket.MSG_DONTWAIT)
            self._stop(self._drain_seconds + EXIT_SECONDS)

    def _signal_all(self, number: int) -> None:
        for worker in self._workers:
            if worker.pid:
                os.kill(worker.pid, number)

    def _read(self, worker: _Worker, data: bytes) -> None:
        if not data:
            self._reap(worker)
        elif not worker.is_ready:
            worker.line += data
            if b"\n" in data and not (self._is_announced or self._is_stopping):
                self._start_others()

    def _start_others(self) -> None:
        """Start the remaining workers. Once all listen, print one line with their addresses."""
        for worker in self._workers:
            if not worker.pid:
                worker.start_at = 0.0
        if all(worker.is_ready for worker in self._workers):
            self._is_announced = True
            lines: list[dict[str, Any]] = [json.loads(worker.line) for worker in self._workers]
            more: dict[str, Any] = {"workers": [worker.pid for worker in self._workers]}
            if "metrics" in lines[0]:
                more["worker_metrics"] = [line["metrics"] for line in lines]
            sys.stdout.write(json.dumps(lines[0] | more) + "\n")
            sys.stdout.flush()
            self._output.unlock()

    def _reap(self, worker: _Worker) -> None:
        code = os.waitstatus_to_exitcode(os.waitpid(worker.pid, 0)[1])
        how = f"exit code {code}" if code >= 0 else f"signal {-code}"
        self._selector.unregister(worker.stdout)
        os.close(worker.stdout)
        _close_stdin(worker)
        pid, worker.pid, worker.stdout = worker.pid, 0, -1
        if self._is_stopping or not self._is_announced:
            if code < 0:
                _logger.warning("worker %d (pid %d) ended with %s", worker.number, pid, how)
            # A replacement that is still starting has no signal handlers, so the signal that stops
            # the other workers gracefully ends it at once. That is no failure of the shutdown.
            if worker.is_ready or not self._is_announced:
                self._exit_code = self._exit_code or (code if code >= 0 else 1)
            self._stop(self._drain_seconds + EXIT_SECONDS)
            return
        now = time.monotonic()
        longer = min(max(2 * worker.pause, RESTART_SECONDS_MIN), RESTART_SECONDS_MAX)
        worker.pause = 0.0 if now - worker.started_at > STABLE_SECONDS else longer
        worker.start_at = now + worker.pause
        text = "worker %d (pid %d) ended with %s: replacing it in %.1f s"
        _logger.warning(text, worker.number, pid, how, worker.pause)

    def _stop(self, seconds: float) -> None:
        """Stop the workers by closing their input, and kill them after ``seconds``."""
        self._is_stopping = True
        self._output.unlock()
        self._kill_at = min(self._kill_at, time.monotonic() + seconds)
        for worker in self._workers:
            worker.start_at = math.inf
            _close_stdin(worker)


def _close_stdin(worker: _Worker) -> None:
    if worker.stdin >= 0:
        os.close(worker.stdin)
        worker.stdin = -1
