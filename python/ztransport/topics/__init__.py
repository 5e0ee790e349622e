"""A broker's topics: bounded in-memory queues, one per partition.

A message's number in its partition is its *offset*. A partition keeps a message until every current
subscriber has acknowledged it, and keeps everything while it has no subscriber. A subscriber that
reconnects gets its unacknowledged messages again.

A subscriber that has disconnected is *absent*, and keeps its committed offset under its name. So is
a *declared* subscriber until it connects. A broker refuses publishers for a while before it gives
up what it keeps for absent subscribers alone. The consumed messages that it keeps during its first
minute do not count as queued, and give way at once. All queues together use about three quarters of
the process's memory limit, or less if the rest of the process leaves less.

A topic without messages or users is removed. If its name is used again, offsets continue above the
earlier ones, so subscribers can still deduplicate by offset.

`ztransport.broker` serves these queues over the network.
"""

from ztransport.topics._cursors import Subscription
from ztransport.topics._partition import Partition, partition_of
from ztransport.topics._topics import Topics

__all__ = ["Partition", "Subscription", "Topics", "partition_of"]
