"""A node that had closed went on listening for as long as a forked child lived."""

import subprocess
import sys

import pytest

PROGRAM = """
import os
import ztransport.sync as zt

with zt.open_node("127.0.0.1:0", cluster="c", node_id="a", tls=None) as node:
    address, (parent_ended, held) = node.address, os.pipe()
    if os.fork() == 0:
        os.close(held)
        os.read(parent_ended, 1)
        os._exit(0)
zt.open_node(address, cluster="c", node_id="a", tls=None).close()
"""


def test_the_port_is_free_while_the_child_lives() -> None:
    subprocess.run([sys.executable, "-c", PROGRAM], check=True, timeout=60)


SOCKETS = """
import os, psutil
import ztransport.sync as zt

def sockets():
    return sorted(each.type.name for each in psutil.Process().net_connections("inet"))

settings = dict(cluster="c", node_id="a", tls=None, protocols=("zt/1", "zeebe"))
with zt.open_node("127.0.0.1:0", **settings) as node, zt.open_cluster(node, seeds=[], {}):
    node.handle("echo", lambda message: message.payload)
    peer = node.connect(node.address)
    assert sockets() == ["SOCK_DGRAM", *3 * ["SOCK_STREAM"]]
    if os.fork() == 0:
        os._exit(len(sockets()))
    assert os.wait()[1] == 0
    assert peer.request("echo", b"x") == b"x"
    assert node.statistics().accepted == 1
"""


@pytest.mark.parametrize("membership", ["key=os.urandom(32)", "protocol='zeebe'"])
def test_a_child_keeps_no_socket_and_the_parent_goes_on(membership):
    subprocess.run([sys.executable, "-c", SOCKETS.format(membership)], check=True, timeout=60)
