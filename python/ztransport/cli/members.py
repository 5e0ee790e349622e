"""The command `ztransport members`, which joins a cluster as an observer.

Groups and key rotations ignore observers. When the key is rotated, the command exits with status 2
and names the new epoch. If it was suspended during the whole rotation, it may show all members as
failed instead.
"""

from __future__ import annotations

import secrets
import signal
import sys
from collections.abc import Awaitable, Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Literal

import trio

import ztransport as zt
from ztransport._cluster.base import Cluster
from ztransport._cluster.native import ClusterProtocol, Sealing, Transport
from ztransport._cluster.views import _OBSERVER_PROPERTY, EventKind, Member
from ztransport._formats import files
from ztransport.cli._terminal import printable

KEY_FILE_BYTES_MAX: Final = 4_096
VALUE_CHARACTERS_MAX: Final = 32
_NAME_CHARACTERS_MAX: Final = 255
ADDRESS_CHARACTERS_MAX: Final = 260
"""The length of the longest host name with a colon and a port."""
ANSWER_SECONDS_MAX: Final = 10.0
EXIT_SECONDS_MAX: Final = 10
"""The time from a signal until the process ends, even if its output is blocked."""
HEADERS: Final = ("NAME", "ADDRESS", "STATE", "LIFE", "INC", "PROPERTIES")
View = Literal["table", "changes", "once"]
"""The output mode: a live table, one line per change, or the table once."""
HOME_AND_CLEAR: Final = "\x1b[H\x1b[J"


@dataclass(frozen=True, slots=True)
class Observer:
    """The settings for observing a cluster."""

    seeds: tuple[str, ...]
    cluster: str
    protocol: ClusterProtocol
    key: bytes | None
    sealing: Sealing | None
    transport: Transport
    listen: str
    tls: zt.TLSConfig | None
    key_epoch: int = 0

    def __post_init__(self) -> None:
        """Refuse the combinations that `open_cluster` would, naming the command's options."""
        if self.protocol == "zeebe":
            if self.key is not None or self.sealing not in (None, "none"):
                text = "Zeebe's gossip is not sealed: omit --key-file and --sealing"
                raise zt.ConfigurationError(text)
        elif (self.key is None) != (self.sealing == "none"):
            text = "how is the cluster sealed? Give its key with --key-file FILE, or --sealing none"
            raise zt.ConfigurationError(f"{text} if nothing is sealed")


def read_key(path: Path) -> bytes:
    """Return the cluster key in a file: 32 raw bytes, or 64 hexadecimal digits."""
    content = files.read_bytes(path, "it should hold the cluster key", KEY_FILE_BYTES_MAX)
    if len(content) == 32:
        return content
    with suppress(ValueError):
        if len(key := bytes.fromhex(files.value_of(files.decode(path, content)))) == 32:
            return key
    raise zt.ConfigurationError(f"{path}: holds no key: write 32 bytes or 64 hexadecimal digits")


def table(members: Iterable[Member]) -> str:
    """Format members as aligned columns. Their names and properties are sanitized and truncated."""
    rows = [HEADERS, *map(_row, members)]
    widths = [max(len(row[column]) for row in rows) for column in range(len(HEADERS))]
    lines = []
    for row in rows:
        cells = (cell.ljust(width) for cell, width in zip(row, widths, strict=True))
        lines.append("  ".join(cells).rstrip())
    return "\n".join(lines)


def _row(member: Member) -> tuple[str, ...]:
    properties = " ".join(
        f"{_sanitized(key)}={_sanitized(value.decode(errors='replace'))}"
        for key, value in member.properties.items()
        if key != _OBSERVER_PROPERTY
    )
    generation, incarnation = str(member.generation), str(member.incarnation)
    return (
        _sanitized(member.name),
        _address(member),
        member.state,
        generation,
        incarnation,
        properties,
    )


def _address(member: Member) -> str:
    # Sanitize the address too: in Zeebe's gossip a host can be any text.
    return _sanitized(member.address, ADDRESS_CHARACTERS_MAX)


def _sanitized(text: str, characters_max: int = VALUE_CHARACTERS_MAX) -> str:
    return printable(text if len(text) <= characters_max else f"{text[: characters_max - 1]}…")


async def watch(observer: Observer, show: Callable[[str], None], view: View) -> None:
    """Join the cluster as an observer, and pass the output of ``view`` to ``show``.

    For ``once``, the table is shown when the local view has converged. Raises
    `ConfigurationError` when the cluster rotates its key, which an observer cannot follow.
    """
    name = f"observer-{secrets.token_hex(4)}"
    opened = zt.open_node(
        observer.listen,
        cluster=observer.cluster,
        node_id=name,
        tls=observer.tls,
        protocols=("zt/1", "zeebe") if observer.protocol == "zeebe" else ("zt/1",),
    )
    async with (
        opened as node,
        zt.open_cluster(
            node,
            seeds=observer.seeds,
            properties={"role": "observer", _OBSERVER_PROPERTY: ""},
            key=observer.key,
            key_epoch=observer.key_epoch,
            sealing=observer.sealing,
            protocol=observer.protocol,
            transport=observer.transport,
        ) as cluster,
    ):
        try:
            if view == "once":
                await _wait_for_convergence(cluster, observer)
                show(table(cluster.members))
            elif view == "table":
                await _show_table(cluster, show)
            else:
                await _show_changes(cluster, show)
        except zt.ConfigurationError as error:
            raise zt.ConfigurationError(str(error).replace("key_epoch=", "--key-epoch ")) from None


async def _wait_for_convergence(cluster: Cluster, observer: Observer) -> None:
    """Wait a limited time until the member list is complete. Raise if no member has answered."""
    with trio.move_on_after(ANSWER_SECONDS_MAX):
        await cluster.converged()
        return
    if len(cluster.members) == 1:
        places = " or ".join(observer.seeds)
        text = f"no member has answered at {places}: check the address, --cluster, the key"
        options = "--key-epoch, --protocol, --transport and --listen"
        text = f"{text}, {options}; members ignore a mismatch"
        if observer.transport == "tcp" and observer.tls is not None:
            text += (
                "; with node_identities they refuse an observer's random id: use --transport udp"
            )
        raise zt.ConnectFailed(text)


async def _show_changes(cluster: Cluster, show: Callable[[str], None]) -> None:
    """Show a ``joined`` line for each present member, and then a line for each change."""
    show(line("joined", cluster.own))
    async for event in cluster.events():
        show(line(event.kind, event.member))


def line(kind: EventKind, member: Member) -> str:
    """Format a change for other programs: kind, name and address, separated by tabs."""
    return f"{kind}\t{_sanitized(member.name, _NAME_CHARACTERS_MAX)}\t{_address(member)}"


async def _show_table(cluster: Cluster, show: Callable[[str], None]) -> None:
    ended: dict[str, Member] = {}
    show(table(cluster.members))
    async for event in cluster.events():
        if event.kind in ("failed", "left"):
            ended[event.member.name] = event.member
        else:
            ended.pop(event.member.name, None)
        show(table([*cluster.members, *ended.values()]))


def run(observer: Observer, *, once: bool) -> None:
    """Show the table on a terminal until interrupted; elsewhere a line for each change."""
    view: View = "once" if once else "table" if sys.stdout.isatty() else "changes"

    def show(text: str) -> None:
        sys.stdout.write(f"{HOME_AND_CLEAR}{text}\n" if view == "table" else f"{text}\n")
        sys.stdout.flush()

    if received := trio.run(_until_signal, lambda: watch(observer, show, view)):
        signal.raise_signal(received)  # The exit status names the signal.


async def _until_signal(work: Callable[[], Awaitable[None]]) -> int | None:
    """Run ``work``, and cancel it at SIGTERM or SIGHUP so that it leaves. Return the signal.

    Trio's signal receiver would not notice a signal while a write to standard output blocks.
    """
    token, received = trio.lowlevel.current_trio_token(), None

    def stop(number: int, _frame: object) -> None:
        nonlocal received
        received = number
        signal.alarm(EXIT_SECONDS_MAX)
        token.run_sync_soon(scope.cancel)

    with trio.CancelScope() as scope, ExitStack() as handlers:
        for number in (signal.SIGTERM, signal.SIGHUP):
            if signal.getsignal(number) == signal.SIG_DFL:  # `nohup` ignores SIGHUP
                handlers.callback(signal.signal, number, signal.signal(number, stop))
        await work()
    return received
