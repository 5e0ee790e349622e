"""Members with quick timings, on Trio."""

import logging
from contextlib import asynccontextmanager

import ztransport as zt

KEY = bytes(32)
# The failure timeout is long, so that no member is declared dead because the machine is busy.
QUICK = zt.ClusterSettings(probe_interval_ms=100, probe_timeout_ms=40, failure_timeout_ms=60_000)


def open_node(name, address="127.0.0.1:0", **more):
    return zt.open_node(address, cluster="tests", node_id=name, tls=None, drain_timeout=0, **more)


def join(node, *seeds, **more):
    defaults = {"key": KEY, "settings": QUICK, "leave_timeout": 0}
    return zt.open_cluster(node, seeds=seeds, **defaults | more)


@asynccontextmanager
async def member(name, *seeds, address="127.0.0.1:0", advertise=None, **more):
    async with (
        open_node(name, address, advertise=advertise) as node,
        join(node, *seeds, **more) as cluster,
    ):
        yield cluster


def warnings(caplog):
    return [one.getMessage() for one in caplog.records if one.levelno >= logging.WARNING]


def names(cluster):
    return [each.name for each in cluster.members]
