"""Decodes the ``brokerInfo`` property of a Zeebe broker."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Final, Literal

from ztransport import _ztransport
from ztransport._base.public import public
from ztransport._errors import ProtocolError

BROKER_INFO: Final = "brokerInfo"
"""The name of the member property in which a Zeebe broker publishes its `BrokerInfo`."""

PartitionRole = Literal["leader", "follower", "inactive", "unknown"]
"""A broker's role in a partition; ``unknown`` is a value from a newer release."""

PartitionHealth = Literal["healthy", "unhealthy", "dead", "unknown"]
"""A partition's health on a broker; ``unknown`` is a value from a newer release."""


@public("ztransport")
@dataclass(frozen=True, slots=True, kw_only=True)
class BrokerInfo:
    """The partitions, roles, terms and health of one broker, as in Zeebe's ``BrokerInfo``."""

    node_id: int
    """The broker's number, from 0."""
    partitions_count: int
    """The number of partitions in the cluster."""
    cluster_size: int
    """The number of brokers in the cluster."""
    replication_factor: int
    """The number of brokers that hold each partition."""
    version: str
    """The broker's release."""
    addresses: Mapping[str, str] = field(hash=False)
    """Addresses by purpose, such as ``commandApi``."""
    roles: Mapping[int, PartitionRole] = field(hash=False)
    """The broker's role in each partition, by partition number; at most 254 entries."""
    terms: Mapping[int, int] = field(hash=False)
    """The Raft term of each partition that the broker leads."""
    health: Mapping[int, PartitionHealth] = field(hash=False)
    """The health of each partition on this broker, by partition number."""

    @classmethod
    def decode(cls, value: bytes) -> BrokerInfo:
        """Decode the ``brokerInfo`` member property, which is at most 32 KiB.

        It is Base64 text of a message in Simple Binary Encoding (SBE), template 201. Raises
        `ProtocolError` for anything else.
        """
        try:
            fields = _ztransport.decode_broker_info(value)
        except ValueError as error:
            raise ProtocolError(str(error)) from None
        for name in ("addresses", "roles", "terms", "health"):
            fields[name] = MappingProxyType(fields[name])
        return cls(**fields)


@public("ztransport")
def broker_info(properties: Mapping[str, bytes]) -> BrokerInfo | None:
    """Decode ``brokerInfo`` from a member's properties; `None` if it is not a broker.

    Raises `ProtocolError` if the property is malformed.
    """
    value = properties.get(BROKER_INFO)
    return None if value is None else BrokerInfo.decode(value)
