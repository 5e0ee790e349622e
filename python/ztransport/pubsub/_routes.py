"""The metadata with which a publisher selects a partition."""

from __future__ import annotations

from zlib import crc32

import ztransport as zt
from ztransport.pubsub._source import encoded


def route(key: bytes | str | None, partition: int | None) -> dict[str, bytes]:
    """Return the metadata for the arguments ``key`` and ``partition`` of `publish`."""
    if key is None:
        return {} if partition is None else {"partition": str(partition).encode()}
    if partition is not None:
        raise zt.ConfigurationError("give key or partition, not both")
    return {"key": key.encode() if type(key) is str else encoded(key)}


def lane_number(metadata: dict[str, bytes]) -> int:
    """Return the partition or the key's hash, from which a publish's lane is computed.

    An invalid partition may use any lane, because the server rejects it on all of them.
    """
    if "partition" in metadata:
        return int(metadata["partition"][:9]) if metadata["partition"].isdigit() else 0
    return crc32(metadata["key"]) if "key" in metadata else 0
