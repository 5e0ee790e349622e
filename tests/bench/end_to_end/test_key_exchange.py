"""One key exchange serves all variants of a run, also if the server of `--command` lacks X25519."""

import shlex
import sys
from pathlib import Path

import pytest

from ztransport_bench.plan import variants
from ztransport_bench.plan.planning import profile_of
from ztransport_bench.plan.settings import Settings
from ztransport_bench.testbed.load_generator import Asked
from ztransport_bench.testbed.session import Session

SERVER = """
import asyncio, ssl, sys

class Page(asyncio.Protocol):
    def connection_made(self, transport):
        self.transport = transport

    def data_received(self, _):
        self.transport.write(b"HTTP/1.1 200 OK\\r\\ncontent-length: 0\\r\\n\\r\\n")

async def serve(port, *pems):
    tls = None
    if pems:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        tls.load_cert_chain(*pems)
        tls.set_ecdh_curve("prime256v1")
    server = await asyncio.get_running_loop().create_server(Page, "127.0.0.1", int(port), ssl=tls)
    await server.serve_forever()

asyncio.run(serve(*sys.argv[1:]))
"""
CLIENT = """
import asyncio

async def client(server):
    reader, writer = await asyncio.open_connection(server.host, server.port, ssl=server.ssl)

    async def call(number):
        writer.write(b"GET / HTTP/1.1\\r\\n\\r\\n")
        await reader.readuntil(b"\\r\\n\\r\\n")

    return call
"""


@pytest.mark.parametrize("load", [{"method": "GET /"}, {"client": "p256_load:client"}], ids=str)
def test_all_variants_use_p256_if_the_server_lacks_x25519(load, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("web.py").write_text(SERVER)
    Path("p256_load.py").write_text(CLIENT)
    commands = [f"{shlex.quote(sys.executable)} web.py {{port}}", "... {cert} {key}"]
    work = profile_of(Settings(command=commands, in_flight=1, **load)).custom
    # The proxy comes first, and so has already passed its check with X25519.
    both = [variants.VARIANTS[name].speaking(work.protocol) for name in ("proxy-tls:relay", "tls")]
    with Session(both, {"broker"}, work=work) as session:
        session.begin(0)
        assert [hop["group"] for hop in session.hops.values()] == ["SECP256R1"] * 2
        for variant in both:
            measured = session.measure(Asked(variant, work, None, 60, 0.0, calls_max=1)).measured
            assert measured.said["completed"] == 1
            assert measured.said["negotiated"] in (None, measured.expected)
    assert session.hosts.broker.standard_error() == ("", "")
