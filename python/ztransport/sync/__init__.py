"""The blocking API, for Flask, Django, Celery and scripts.

::

    import ztransport.sync as zt

    with zt.open_node(None, cluster="shop", node_id="web", tls=None) as node:
        orders = node.connect("127.0.0.1:9000")
        print(orders.request("orders.get", b"7", timeout=1.0))

One background thread serves all nodes of the process, and any thread may use them. Nodes do not
survive ``os.fork()``: open a new one in the child.

The child closes its copies of the sockets, so it never keeps a crashed parent's port open. If the
background thread fails, all nodes close without a drain, and the next `open_node` starts another.

**Exit.** A node stays open until it is closed, even if nothing refers to it. At exit, all nodes
drain at the same time, so close a node yourself if its handlers call through another. The nodes of
a multiprocessing child close when it ends. The exit waits for a `Node.close` in progress, unless
Ctrl-C has interrupted that, and a subinterpreter waits for all handlers. `timeout` does not shorten
a drain.

**Interruptions.** Ctrl-C, or any signal handler that raises, interrupts a call of the main thread
within 0.1 seconds. If that happens just as a ``with`` block begins or ends, its object may stay
open. An interrupted read consumes nothing, except that `Stream.receive_parts` resets the stream
within a unit of more than 63 KiB. A signal can still raise just after a read has returned, so read
with a ``for`` loop, or let the signal handler set a flag.

**Signal handlers** may make any call, even while the main thread is inside another. Under gevent,
they may send and close, but a call that waits for a result can raise `WrongThread` unless the
handler is registered with ``gevent.signal_handler``. Their exceptions go to the main greenlet, and
fail a request that they interrupt.

**Finalizers** may send, reply, acknowledge and close. In a thread that must not block, such a call
is queued and its failure only logged, and a call that waits for a result raises `WrongThread`.

**Logging handlers** may use a node. If finalizers log too, put such a handler behind a
`logging.handlers.QueueHandler`, or it can deadlock. Up to 10,000 records of the background thread
wait for the handlers, and further ones are dropped.
"""

import typing as _typing

from ztransport import __version__ as __version__
from ztransport import _shared
from ztransport._shared import __all__ as __all__
from ztransport.sync._loop import timeout
from ztransport.sync._node import Handler, Node, open_node
from ztransport.sync._peer import Message, Peer, Reply, Stream
from ztransport.sync._subscription import Subscription

__all__ += (
    "Cluster",
    "Group",
    "Handler",
    "KeyRotation",
    "MemberEvents",
    "Message",
    "Node",
    "Peer",
    "Reply",
    "Stream",
    "Subscription",
    "gossip",
    "open_cluster",
    "open_group",
    "open_node",
    "timeout",
)

if _typing.TYPE_CHECKING:
    from ztransport import gossip
    from ztransport._shared import *  # noqa: F403
    from ztransport.sync._cluster import Cluster, KeyRotation, MemberEvents, open_cluster
    from ztransport.sync._group import Group, open_group

_shared.export(
    globals(),
    lazy={
        "Cluster": "ztransport.sync._cluster",
        "Group": "ztransport.sync._group",
        "KeyRotation": "ztransport.sync._cluster",
        "MemberEvents": "ztransport.sync._cluster",
        "open_cluster": "ztransport.sync._cluster",
        "open_group": "ztransport.sync._group",
    },
)
