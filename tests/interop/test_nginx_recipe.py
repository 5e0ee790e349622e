"""The guide's configuration for ZT/1 behind nginx, on a real nginx."""

import socket
import subprocess
from contextlib import asynccontextmanager

import pytest

import ztransport as zt
from tests.support.addresses import endpoint, free_port
from tests.support.edge_proxies import DOCUMENTED, MISSING, TOOLS
from tests.support.tls import LOOPBACK, config
from tests.support.waiting import until
from ztransport.testing import loopback_cluster

pytestmark = pytest.mark.skipif("nginx" not in TOOLS, reason=str(MISSING.get("nginx")))


def is_listening(address):
    with socket.socket() as probe:
        return probe.connect_ex(endpoint(address)) == 0


@asynccontextmanager
async def behind_nginx(folder, authority, *change):
    """Yield the address of an nginx in front of a node, with one change to its configuration."""
    tool, address = TOOLS["nginx"], f"127.0.0.1:{free_port()}"
    chain, key = authority.issue(LOOPBACK).write(folder, "proxy")
    (folder / "ca.pem").write_bytes(authority.certificate_pem)
    async with loopback_cluster(["shop"], cluster="c") as (node,):
        node.handle("who", lambda message: message.peer.node_id.encode())
        text = (DOCUMENTED / "nginx-zt1.conf").read_text()
        for old, new in (
            ("listen 9443", f"listen {address}"),
            ("127.0.0.1:9000", node.address),
            ("/etc/nginx/chain.pem", chain),
            ("/etc/nginx/key.pem", key),
            ("/etc/nginx/ca.pem", folder / "ca.pem"),
            change or ("auto", 1),
        ):
            assert old in text
            text = text.replace(old, str(new))
        module = f'load_module "{tool.module}";' if tool.module else ""
        (folder / "nginx.conf").write_text(f"{module} daemon off; pid nginx.pid;\n{text}")
        command = [tool.path, "-p", folder, "-c", "nginx.conf", "-e", "stderr"]
        with subprocess.Popen(command) as process:  # noqa: ASYNC220
            try:
                await until(lambda: process.poll() is not None or is_listening(address))
                yield address
            finally:
                process.terminate()


def client(authority, **choices):
    return config(authority.issue(LOOPBACK), trust=(authority.certificate_pem,), **choices)


async def who(address, tls):
    async with zt.open_node(None, cluster="c", node_id="anyone", tls=tls) as node:
        return await (await node.connect(address)).request("who", b"")


async def test_only_a_client_with_a_certificate_reaches_the_node(tmp_path, authority):
    async with behind_nginx(tmp_path, authority) as address:
        assert await who(address, client(authority)) == b"anyone"
        with pytest.raises((zt.TLSError, ConnectionError)):
            await who(address, zt.TLSConfig(trust=(authority.certificate_pem,)))


async def test_without_alpn_the_error_names_the_proxy_and_its_setting(tmp_path, authority):
    async with behind_nginx(tmp_path, authority, "ssl_alpn zt/1;", "") as address:
        with pytest.raises(zt.ALPNRefused, match=r"proxy.*ssl_alpn zt/1"):
            await who(address, client(authority))
        assert await who(address, client(authority, require_alpn=False)) == b"anyone"


async def test_the_node_refuses_the_proxy_protocol(tmp_path, authority):
    change = "proxy_pass", "proxy_protocol on; proxy_pass"
    async with behind_nginx(tmp_path, authority, *change) as address:
        with pytest.raises((zt.ProtocolError, ConnectionError)):
            await who(address, client(authority))
