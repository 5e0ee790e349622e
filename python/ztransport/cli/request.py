"""The command `ztransport request`."""

from __future__ import annotations

import os
import select
import sys
from collections.abc import Sequence
from typing import Annotated, Any, Final

import trio
import typer

import ztransport as zt
from ztransport.cli._command import run_with_settings
from ztransport.cli._node import NODE_COMMON, mapping, node_arguments, node_table
from ztransport.cli._run import FAILED, fail
from ztransport.cli._settings import Setting, Settings, under
from ztransport.cli._terminal import printable
from ztransport.cli._unused_tls import check_unused_tls
from ztransport.cli._values import PAIR, SECONDS
from ztransport.config import REQUEST_TIMEOUT_SECONDS

REQUEST: Final = under(
    "Request",
    Setting(
        "timeout",
        SECONDS,
        "Time limit for connecting and getting the reply.",
        REQUEST_TIMEOUT_SECONDS,
    ),
    Setting("metadata", PAIR, "Metadata of the request.", many=True),
)

_COMMON: Final = {*NODE_COMMON, "timeout", "metadata"} - {"node_id"}

_READ_BYTES: Final = 1 << 20


async def _request(
    settings: Settings,
    address: Annotated[str, typer.Argument(help="HOST:PORT of the node.")],
    subject: Annotated[str, typer.Argument(help="Subject of the request.")],
    payload: Annotated[
        str, typer.Argument(help="The message to send, or - to read it from standard input.")
    ] = "",
) -> None:
    """Send one request and print its reply. The exit code is 1 if the call fails."""
    message = _stdin(settings["message_bytes_max"]) if payload == "-" else os.fsencode(payload)
    metadata = {name: os.fsencode(value) for name, value in mapping(settings, "metadata").items()}
    try:
        reply = await _call(settings, address, subject, message, metadata)
    except zt.ConfigurationError:
        raise
    except zt.Error as error:
        fail(f"ztransport request: {type(error).__name__}: {error}", FAILED)
    if sys.stdout.isatty():
        text = "\n".join(map(printable, reply.decode(errors="replace").splitlines()))
        reply = f"{text}\n".encode(sys.stdout.encoding, "replace")
    _print(reply)


def _unbuffered(stream: Any) -> Any:
    """Return a standard stream's raw file, whose reads and writes may be partial.

    They return `None` instead of waiting if another user of the pipe or terminal has made it
    non-blocking.
    """
    return getattr(stream.buffer, "raw", stream.buffer)


def _print(reply: bytes) -> None:
    output, rest = _unbuffered(sys.stdout), memoryview(reply)
    while rest:
        if (count := output.write(rest)) is None:
            select.select((), (output,), ())
        else:
            rest = rest[count:]


def _stdin(bytes_max: int) -> bytes:
    if sys.__stdin__ is None:
        raise zt.ConfigurationError("standard input is closed: give the message as an argument")
    source, message = _unbuffered(sys.stdin), bytearray()
    while len(message) <= min(bytes_max, 1 << 30):
        if (piece := source.read(_READ_BYTES)) is None:
            select.select((source,), (), ())
        elif piece:
            message += piece
        else:
            return bytes(message)
    text = f"standard input has more than {bytes_max} bytes: raise --message-bytes-max"
    raise zt.ConfigurationError(text)


async def _call(
    settings: Settings, address: str, subject: str, message: bytes, metadata: dict[str, bytes]
) -> bytes:
    arguments = node_arguments(settings, listens=False)
    check_unused_tls(settings)
    async with zt.open_node(None, drain_timeout=0.5, **arguments) as node:
        with trio.move_on_after(timeout := settings["timeout"]):
            peer = await node.connect(address)
            return await peer.request(subject, message, timeout=timeout, metadata=metadata)
    raise zt.DeadlineExceeded(f"no reply from {address} within {timeout:g} s: raise --timeout")


def main(arguments: Sequence[str] | None = None) -> None:
    """Send one request."""
    table = (*REQUEST, *node_table(f"request-{os.getpid()}"))
    run_with_settings("request", _request, table, arguments, common=_COMMON)
