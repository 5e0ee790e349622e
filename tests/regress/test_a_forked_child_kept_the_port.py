"""A node that had closed went on listening for as long as a forked child lived."""

import subprocess
import sys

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
