"""Where a group finds its peers: in a list, in DNS, or among the members of a cluster."""

from __future__ import annotations

import functools
import logging
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from ztransport._backends import resolver
from ztransport._errors import ConfigurationError
from ztransport._group.pool import Target
from ztransport.cluster._base import Cluster

if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import TypeAlias

    from ztransport._group.pool import Pool
    from ztransport.cluster._base import Member

    Where: TypeAlias = Callable[[Member], object]

RESOLVE_SECONDS: Final = 5.0
RESOLVE_SECONDS_MIN: Final = 1.0
"""How often a name is resolved, and how often while one of its addresses is unreachable."""

_logger = logging.getLogger("ztransport")


def source_of(source: object, where: Where | None) -> Addresses | Name | Members:
    """Check the arguments of ``open_group``."""
    if isinstance(source, Cluster):
        if where is not None and not callable(where):
            raise ConfigurationError(f"where is a function that takes a member, not {where!r}")
        return Members(source, where)
    if where is not None:
        raise ConfigurationError("where selects members of a Cluster: omit it for addresses")
    if isinstance(source, str):
        return Name(_checked(source))
    if isinstance(source, bytes) or not isinstance(source, Iterable):
        kinds = 'a list of addresses, a name such as "store:9000", or a Cluster'
        raise ConfigurationError(f"a group's source is {kinds}, not a {type(source).__name__}")
    if not (addresses := [_checked(address) for address in source]):
        raise ConfigurationError("a group's list of addresses is empty: give at least one")
    return Addresses(addresses)


def _checked(address: object) -> str:
    if isinstance(address, str):
        host, _, port = address.rpartition(":")
        is_port = port.isascii() and port.isdigit() and 0 < int(port) < 1 << 16
        is_host = host.startswith("[") or (host != "" and set(host).isdisjoint(":/, "))
        if (is_host and is_port) or (address.startswith("unix:") and address != "unix:"):
            return address
    forms = "host:port, [v6]:port or unix:path, and several go into a list"
    raise ConfigurationError(f"an address is {forms}; {address!r} is none")


class Addresses:
    """A fixed list. Each address is one peer."""

    is_known = True

    def __init__(self, addresses: list[str]) -> None:
        first, *others = addresses
        self.name = f"{first}+{len(others)}" if others else first
        self._targets = {each: Target(resolver.with_zone_index(each)) for each in addresses}

    def start(self, pool: Pool) -> None:
        """Give the pool its peers."""
        pool.update(self._targets)


class Name:
    """All addresses of a DNS name. Their certificates are verified against that name."""

    def __init__(self, address: str) -> None:
        self.name = address
        self.is_known = False
        """Whether the first lookup has ended."""

    def start(self, pool: Pool) -> None:
        """Resolve the name until the pool closes."""
        # Not among the pool's tasks: closing must not wait for a name server.
        pool.node._begin(functools.partial(self._follow, pool))

    async def _follow(self, pool: Pool) -> None:
        while not pool.is_closed:
            await self._resolve(pool)
            self.is_known = True
            pool.changed.ring()
            await pool.sleep(RESOLVE_SECONDS_MIN)
            if pool.replicas and all(each.is_connected for each in pool.replicas.values()):
                await pool.sleep(RESOLVE_SECONDS - RESOLVE_SECONDS_MIN)

    async def _resolve(self, pool: Pool) -> None:
        try:
            found = await resolver.places(self.name, pool.node._driver.look_up)
        except ConfigurationError as error:
            if not pool.source_error:
                with suppress(Exception):  # Log handlers are the program's own.
                    _logger.warning("the group %s keeps its last addresses: %s", pool.name, error)
            pool.source_error = error.text
            return
        pool.source_error = ""
        host = self.name.rpartition(":")[0]
        is_name = found != [self.name] and not host.startswith("[")
        server_name = host if is_name and pool.node._dials_tls else None
        if found:
            pool.update({address: Target(address, server_name) for address in found})


class Members:
    """The members of a cluster that ``where`` selects, this one included."""

    is_known = True

    def __init__(self, cluster: Cluster, where: Where | None) -> None:
        self.name = cluster.node.cluster
        self._cluster = cluster
        self._where = where or (lambda _: True)
        self._failed: set[str] = set()

    def start(self, pool: Pool) -> None:
        """Follow the membership until it ends or the pool closes. The last peers are kept."""
        self._update(pool, self._where)  # A mistake in ``where`` is raised to its author.
        pool.bells.append(self._cluster._bell)
        pool.tasks.start(self._follow, pool)

    async def _follow(self, pool: Pool) -> None:
        while not pool.is_closed and not self._cluster._ended:
            self._update(pool, self._selects)
            await self._cluster._changed()

    def _update(self, pool: Pool, where: Where) -> None:
        members = self._cluster.members
        self._failed &= {each.name for each in members}
        selected = filter(where, members)
        pool.update({each.name: Target(each.address, None, each.generation) for each in selected})

    def _selects(self, member: Member) -> bool:
        """A member with unexpected properties must not end the group."""
        try:
            return bool(self._where(member))
        except Exception:
            if member.name not in self._failed:
                self._failed.add(member.name)
                with suppress(Exception):  # Log handlers are the program's own.
                    _logger.exception(
                        "where failed for %r, which the group leaves out", member.name
                    )
            return False
