"""Helpers for servers: nurseries, graceful shutdown, and basic options for a custom server.

A program prints its address as one line of JSON on standard output. It serves until SIGTERM, SIGINT
or (optionally) the end of its standard input, then drains and exits with 0.
"""

from __future__ import annotations

import argparse
import importlib
import json
import logging
import os
import select
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, asynccontextmanager
from pathlib import Path
from typing import get_args

import sniffio
import trio

import ztransport as zt
from ztransport.config import DRAIN_TIMEOUT_SECONDS, Accept, Dial

__all__ = ["ended", "options", "run", "run_command", "tasks", "tls_of"]

MISTAKE = 2
STDIN = 0
STDIN_BYTES = 4_096

_REPEAT_SECONDS = 0.05
"""The delay from a signal to the drain, during which further signals count as the same request.

Wrappers such as ``timeout`` signal both a process and its group, and a second signal would abort
the drain.
"""


def _require_trio() -> None:
    if sniffio.current_async_library() != "trio":
        raise zt.NotSupported(
            "brokers, gateways and edges need Trio: use trio.run, not asyncio.run"
        )


@asynccontextmanager
async def tasks() -> AsyncIterator[trio.Nursery]:
    """Open a nursery that raises its first exception itself, instead of an exception group.

    Tasks that serve one connection fail for the same reason, so the first exception is enough; the
    group is its ``__cause__``. An exception from the block itself propagates unchanged.

    Raises `NotSupported` under asyncio.
    """
    _require_trio()
    own: Exception | None = None
    try:
        async with trio.open_nursery() as nursery:
            try:
                yield nursery
            except Exception as error:
                own = error
                raise
    except BaseExceptionGroup as group:
        # An error outranks a cancellation beside it, which Trio will raise again.
        first = _first(group.split(trio.Cancelled)[1] or group)
        if not isinstance(first, Exception):
            raise
        if own is None:
            raise first from group
    if own is not None:
        raise own


def _first(error: BaseException) -> BaseException:
    return _first(error.exceptions[0]) if isinstance(error, BaseExceptionGroup) else error


def options(program: str, description: str) -> argparse.ArgumentParser:
    """Return a parser of the basic options, for a custom server; see `tls_of` and `run`."""
    parser = argparse.ArgumentParser(program, description=description)
    parser.add_argument(
        "--listen", default="127.0.0.1:0", help="host:port; port 0 picks a free one"
    )
    parser.add_argument("--cluster", required=True, help="nodes of another cluster are refused")
    parser.add_argument("--node-id", default=program.split()[-1], help="its name in the cluster")
    parser.add_argument("--certificate-chain", type=Path, help="PEM file; the key goes with it")
    parser.add_argument("--private-key", type=Path, help="PEM file")
    parser.add_argument("--trust", action="append", help="PEM file; default: the chain")
    parser.add_argument("--client-auth", choices=("none", "optional", "required"), default="none")
    parser.add_argument("--accept", choices=get_args(Accept), help="from clients; default: tls")
    parser.add_argument("--dial", choices=get_args(Dial), help="to other nodes; default: tls")
    parser.add_argument("--cipher-suite", action="append", help="IANA name; best first, repeatable")
    parser.add_argument("--group", action="append", help="key exchange, as --cipher-suite")
    parser.add_argument("--plaintext", action="store_true", help="no TLS at all")
    seconds = "seconds for running calls to finish at shutdown (default: %(default)s)"
    parser.add_argument("--drain-timeout", type=float, default=DRAIN_TIMEOUT_SECONDS, help=seconds)
    parser.add_argument("--end-with-stdin", action="store_true", help="exit when stdin is closed")
    return parser


def tls_of(arguments: argparse.Namespace) -> zt.TLSConfig | None:
    """Return the TLS settings that the options give; `None` for plaintext.

    Raises `ConfigurationError` if they are incomplete or contradictory.
    """
    if arguments.plaintext:
        chosen = (
            arguments.certificate_chain,
            arguments.private_key,
            arguments.trust,
            arguments.client_auth != "none",
            arguments.accept,
            arguments.dial,
            arguments.cipher_suite,
            arguments.group,
        )
        if any(chosen):
            raise zt.ConfigurationError("give --plaintext or TLS settings, not both")
        return None
    if not (arguments.certificate_chain and arguments.private_key):
        raise zt.ConfigurationError("give --certificate-chain and --private-key, or --plaintext")
    return zt.TLSConfig(
        certificate_chain_path=arguments.certificate_chain,
        private_key_path=arguments.private_key,
        trust=tuple(arguments.trust or ("chain",)),
        client_auth=arguments.client_auth,
        accept=arguments.accept or "tls",
        dial=arguments.dial or "tls",
        cipher_suites=tuple(arguments.cipher_suite or ()),
        groups=tuple(arguments.group or ()),
    )


async def ended(address: str, *, with_stdin: bool, **more: object) -> None:
    """Print the address and `more` as JSON, then wait for the signal to shut down."""
    await _ended({"address": address, **more}, lambda: None, with_stdin=with_stdin)


async def _ended(line: object, on_printed: Callable[[], None], *, with_stdin: bool) -> None:
    token, signalled = trio.lowlevel.current_trio_token(), trio.Event()
    # Trio's signal receiver would raise a repeated signal again when it is closed.
    with ExitStack() as handlers:
        for number in (signal.SIGTERM, signal.SIGINT):
            before = signal.signal(number, lambda *_: token.run_sync_soon(signalled.set))
            handlers.callback(signal.signal, number, before)
        sys.stdout.write(json.dumps(line) + "\n")
        sys.stdout.flush()
        on_printed()
        async with trio.open_nursery() as nursery:
            if with_stdin:
                nursery.start_soon(_until_stdin_ends, nursery.cancel_scope)
            await signalled.wait()
            await trio.sleep(_REPEAT_SECONDS)
            nursery.cancel_scope.cancel()


async def _until_stdin_ends(scope: trio.CancelScope) -> None:
    limiter = trio.CapacityLimiter(1)  # The program's jobs may have exhausted the default one.
    while await trio.to_thread.run_sync(_discard_input, abandon_on_cancel=True, limiter=limiter):
        pass
    scope.cancel()


def _discard_input() -> bool:
    """Wait for standard input and discard it. Return whether more can follow."""
    # Avoid `sys.stdin`: an abandoned thread that holds its lock would block the interpreter's exit.
    try:
        return bool(os.read(STDIN, STDIN_BYTES))
    except BlockingIOError:  # another user of the pipe or terminal has made it non-blocking
        select.select((STDIN,), (), ())
        return True
    except OSError:  # such as a socket that was reset, or the unreadable input of `nohup`
        return False


def run(
    serve: Callable[[argparse.Namespace], Awaitable[None]],
    parser: argparse.ArgumentParser,
    arguments: Sequence[str] | None,
) -> None:
    """Parse the arguments and run ``serve``. An error prints one line and exits with code 2."""
    chosen = parser.parse_args(arguments)
    logging.basicConfig(format="%(asctime)s %(levelname)s %(message)s")
    try:
        trio.run(serve, chosen)
    except (zt.Error, OSError) as error:
        sys.stderr.write(f"{parser.prog}: {error}\n")
        sys.exit(MISTAKE)


def run_command(name: str, arguments: Sequence[str] | None) -> None:
    """Run `ztransport NAME`. It is loaded by name, so that libraries do not import commands."""
    importlib.import_module(f"ztransport.cli.{name}").main(arguments)
