"""The sources of a group's peers: a list of addresses, DNS, or the members of a cluster."""

from __future__ import annotations

import logging
from collections import ChainMap
from collections.abc import Iterable
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING, Final

from ztransport._backends import resolver
from ztransport._cluster.base import Cluster
from ztransport._errors import ConfigurationError
from ztransport._formats.addresses import is_unix, parse
from ztransport._group.replica import Target

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from typing import TypeAlias

    from ztransport._cluster.views import Member
    from ztransport._group.pool import Pool

    Where: TypeAlias = Callable[[Member], object]
    Source: TypeAlias = "Addresses | Names | Members"

RESOLVE_SECONDS: Final = 5.0
RESOLVE_SECONDS_MIN: Final = 1.0
"""The interval between DNS lookups, and the shorter one while an address is unreachable."""

_logger = logging.getLogger("ztransport")


def source_of(source: object, where: Where | None) -> Source:
    """Validate the ``source`` and ``where`` of ``open_group``, and return the matching source."""
    if isinstance(source, Cluster):
        if where is not None and not callable(where):
            raise ConfigurationError(f"where must be a function that takes a member, not {where!r}")
        return Members(source, where)
    if where is not None:
        raise ConfigurationError("where selects members of a Cluster: omit it for addresses")
    if isinstance(source, str):
        return Names([_checked(source)])
    if isinstance(source, bytes) or not isinstance(source, Iterable):
        kinds = 'a list of addresses, a name such as "store:9000", or a Cluster'
        raise ConfigurationError(f"a group's source must be {kinds}, not {type(source).__name__}")
    if not (addresses := [_checked(address) for address in source]):
        raise ConfigurationError("a group's list of addresses is empty: give at least one")
    return Addresses(addresses)


async def first_dials(pool: Pool, source: Source, seconds: float) -> None:
    """Start finding a group's peers, and wait up to ``seconds`` until each was dialled once."""
    source.start(pool)
    deadline = pool.now() + seconds
    while not source.is_known or any(each.is_pending for each in pool.replicas.values()):
        if pool.is_closed or not await pool.wait(pool.changed, deadline - pool.now()):
            break
    if pool.is_closed:
        raise pool.closed_error()


def _checked(address: object) -> str:
    if isinstance(address, str):
        if is_unix(address):
            return address
        if (parsed := parse(address)) and parsed.port:
            return str(parsed)
    forms = "host:port, [v6]:port or unix:path"
    raise ConfigurationError(
        f"an address must be {forms}, not {address!r}: put several into a list"
    )


def _label(addresses: Sequence[str]) -> str:
    first, *others = addresses
    return f"{first}+{len(others)}" if others else first


class Addresses:
    """A fixed list. Each address is one peer."""

    is_known = True

    def __init__(self, addresses: list[str]) -> None:
        self.name = _label(addresses)
        self._targets = {each: Target(resolver.engine_form(each)) for each in addresses}

    def start(self, pool: Pool) -> None:
        """Give the pool its peers."""
        pool.is_fixed = True
        pool.update(self._targets)


class Names:
    """All addresses of DNS names. Certificates are verified against the name or ``server_name``."""

    def __init__(self, names: Sequence[str], server_name: str | None = None) -> None:
        self.name = _label(names)
        self.targets: dict[str, dict[str, Target]] = {name: {} for name in names}
        """The latest addresses of each name."""
        self.errors: dict[str, str] = {}
        """The error of each name whose latest lookup has failed."""
        self._server_name = server_name
        self._unknown = set(names)

    @property
    def is_known(self) -> bool:
        """Whether the first lookups have ended."""
        return not self._unknown

    def start(self, pool: Pool) -> None:
        """Resolve the names until the pool closes."""
        for name in self.targets:
            # Closing the pool must not wait for a name server.
            pool.keep_running(self._follow, pool, name, is_joined=False)

    async def _follow(self, pool: Pool, name: str) -> None:
        while not pool.is_closed:
            await self._resolve(pool, name)
            self._unknown.discard(name)
            pool.source_error = "\n  ".join(self.errors.values())
            pool.changed.notify()
            await pool.sleep(RESOLVE_SECONDS_MIN)
            replicas = [pool.replicas.get(address) for address in self.targets[name]]
            if replicas and all(each and each.is_connected for each in replicas):
                await pool.sleep(RESOLVE_SECONDS - RESOLVE_SECONDS_MIN)

    async def _resolve(self, pool: Pool, name: str) -> None:
        try:
            found = await resolver.places(name, pool.node._driver.look_up)
        except ConfigurationError as error:
            if name not in self.errors:
                with suppress(Exception):  # Log handlers are application code, and may raise.
                    _logger.warning("the group %s keeps its last addresses: %s", pool.name, error)
            self.errors[name] = error.text
            return
        self.errors.pop(name, None)
        host = name.rpartition(":")[0]
        is_name = found != [name] and not host.startswith("[")
        # Keep the host name only where it is needed: TLS verifies it, and gRPC sends it with each
        # call even in plaintext.
        is_needed = is_name and (pool.node._dials_tls or pool.is_grpc)
        server_name = self._server_name or (host if is_needed else None)
        if found:
            self.targets[name] = {address: Target(address, server_name) for address in found}
            pool.update(ChainMap(*self.targets.values()))


def _target(member: Member, *, is_named: bool) -> Target:
    return Target(member.address, None, member.generation, member.name if is_named else None)


class Members:
    """The members of a cluster that ``where`` selects, this one included, but no observer."""

    def __init__(self, cluster: Cluster, where: Where | None) -> None:
        self.name = cluster.node.cluster
        self._cluster = cluster
        self._where = where or (lambda _: True)
        self._failed: set[str] = set()
        self.is_known = False
        """Whether this node has joined. Until then, it knows no member but itself."""

    def start(self, pool: Pool) -> None:
        """Keep the pool's peers in step with the cluster's members, until either ends.

        If the membership ends first, the pool keeps its last peers.
        """
        self._update(pool, self._where)  # only here does an error in `where` reach the caller
        pool.keep_running(self._follow, pool)

    async def _follow(self, pool: Pool) -> None:
        while not pool.is_closed and not self._cluster._ended:
            self._update(pool, self._selects)
            await pool.wait(self._cluster._notifier)
        self.is_known = True
        pool.changed.notify()

    def _update(self, pool: Pool, where: Where) -> None:
        members, self.is_known = self._cluster.members, self._cluster._is_joined
        self._failed &= {each.name for each in members}
        selected = [each for each in members if where(each)]
        if pool.is_grpc:
            # A gRPC server gives no name. An address that two members claim is the newer one's.
            owners = {each.address: each for each in sorted(members, key=attrgetter("generation"))}
            selected = [each for each in selected if owners[each.address] is each]
        pool.update({each.name: _target(each, is_named=not pool.is_grpc) for each in selected})

    def _selects(self, member: Member) -> bool:
        """Apply the user's ``where`` filter. If it raises, log that once and exclude the member."""
        try:
            return bool(self._where(member))
        except Exception:
            if member.name not in self._failed:
                self._failed.add(member.name)
                with suppress(Exception):  # Log handlers are application code, and may raise.
                    _logger.exception(
                        "where failed for %r, which the group leaves out", member.name
                    )
            return False
