"""The private parts of a broker that the tests of its clients and gateways reach into."""

import ztransport as zt
from ztransport.topics import _upkeep


def streams(broker):
    """Return the subscribers' streams that a broker serves."""
    return list(broker._subscriptions.senders)


def cut_streams(broker):
    """End the subscribers' streams, so that their clients open new ones."""
    for stream in streams(broker):
        stream.reset(zt.Overloaded("cut off"))


async def serve_subscriber(broker, stream):
    await broker._subscriptions.handle_stream(stream)


def serve_publish(broker, message):
    return broker._publishers.handle_request(message)


def backlog(*partitions):
    """Return the number of messages that some name, or anybody, has yet to acknowledge."""
    return sum(one.end - one._log.subscribers.committed() for one in partitions)


async def expire(owner):
    """Delete the acknowledged messages of a broker or a partition now, and not in a second."""
    owner._table.commits.settle()
    await _upkeep.expire(owner._table)
