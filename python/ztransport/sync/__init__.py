"""The blocking API, for Flask, Django, Celery and scripts. It has the names of `ztransport`.

::

    import ztransport.sync as zt

    with zt.open_node(None, cluster="shop", node_id="web", tls=None) as node:
        orders = node.connect("127.0.0.1:9000")
        print(orders.request("orders.get", b"7", timeout=1.0))

One background thread serves all nodes of the process, and any thread may use them. Nodes do not
survive ``os.fork()``: open a new one in the child.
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
