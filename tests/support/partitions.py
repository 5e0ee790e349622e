"""Writes and reads partitions directly, without a broker."""

from ztransport.topics import Partition


def fill(partition: Partition, size: int = 1_000, count: int = 1_000) -> int:
    """Append messages one by one until one is refused, and return how many were accepted."""
    return next((done for done in range(count) if not partition.append([bytes(size)])), count)


def consume(partition: Partition, name: str, count: int = 1_000, *, leaves: bool = False) -> int:
    """Subscribe, acknowledge up to ``count`` messages, and return the offset of the first."""
    with partition.subscribe(name) as subscription:
        start, subscription.is_closed = subscription.offset, leaves
        partition.acknowledge(subscription, start + count)
    return start
