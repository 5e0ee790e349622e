"""IPv6 zones, and advertised addresses with port 0."""

import shutil
import subprocess
import sys

import pytest

import ztransport.sync as zt
from tests.ipv6 import needs_ipv6

LINK_LOCAL = """
import socket
import ztransport.sync as zt

resolve = socket.getaddrinfo
socket.getaddrinfo = lambda host, *rest: resolve("fe80::1%lo", *rest)
hosts = "[fe80::1%lo]", "[fe80::1%1]", "neighbour.test"
for listening in hosts:
    with zt.open_node(f"{listening}:9000", cluster="c", node_id="n", tls=None) as node:
        assert node.address == "[fe80::1%1]:9000"
        assert all(node.connect(f"{host}:9000").is_up for host in hosts)
"""


def open_node(address, **settings):
    return zt.open_node(address, cluster="c", node_id="n", tls=None, **settings)


@needs_ipv6
def test_zones_work_by_name_by_index_and_from_name_resolution():
    setup = 'ip link set lo up && ip address add fe80::1/64 dev lo nodad && exec "$@"'
    isolated = ["unshare", "--map-root-user", "--net", "sh", "-c", setup, "sh"]
    if not shutil.which("unshare") or subprocess.run([*isolated, "true"]).returncode:
        pytest.skip("needs a network namespace and the ip command")
    subprocess.run([*isolated, sys.executable, "-c", LINK_LOCAL], check=True, timeout=60)


def test_an_unknown_zone_is_refused_with_the_known_ones():
    with open_node(None) as node:
        for use in (node.connect, node.listen):
            with pytest.raises(zt.ConfigurationError, match="no network interface here.* lo"):
                use("[::1%nowhere]:9000")


@pytest.mark.parametrize(
    ("advertise", "seen"),
    [("a.example:0", "a.example:{}"), ("[::1]:0", "[::1]:{}"), ("a.example:80", "a.example:80")],
)
def test_an_advertised_port_0_is_the_bound_port(advertise, seen):
    with open_node("127.0.0.1:0", advertise=advertise) as node:
        port = node.address.rpartition(":")[2]
        assert node.connect(node.address).advertised_address == seen.format(port)
