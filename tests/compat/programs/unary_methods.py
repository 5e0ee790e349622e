"""An operator declares an upstream's unary methods, as an option, in a file and in Python."""

import json
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import trio
from ztransport.edge import Access, open_upstream_edge

once = grpc.unary_unary_rpc_method_handler(lambda request, context: request.upper())
twice = grpc.unary_stream_rpc_method_handler(lambda request, context: iter([request, request]))
upstream = grpc.server(ThreadPoolExecutor(4))
for service in "shop.Orders", "shop.Prices":
    upstream.add_generic_rpc_handlers(
        [grpc.method_handlers_generic_handler(service, {"Get": once, "Watch": twice})]
    )
behind = f"127.0.0.1:{upstream.add_insecure_port('127.0.0.1:0')}"
upstream.start()


def check(address):
    with grpc.insecure_channel(address) as channel:

        def call(method):
            try:
                return list(channel.unary_stream(f"/shop.{method}")(b"tea", timeout=60))
            except grpc.RpcError as error:
                return error.code().name

        assert call("Orders/Get") == call("Prices/Get") == [b"TEA"]
        assert call("Orders/Watch") == [b"tea", b"tea"]
        assert call("Prices/Watch") == "INTERNAL"  # It is declared, but streams.
        assert call("Prices/Erase") == "UNIMPLEMENTED"


Path("edge.toml").write_text('unary = ["shop.Orders/Get", "shop.Prices/*"]\n')
Path("rules.toml").write_text('[[allow]]\ncallers = "anonymous"\ncalls = "*/*"\n')
command = (
    f"ztransport edge --listen 127.0.0.1:0 --upstream {behind} --plaintext --access rules.toml"
)
for words in "--config edge.toml", "--unary shop.Orders/Get --unary shop.Prices/*":
    edge = subprocess.Popen(f"{command} {words}".split(), stdout=subprocess.PIPE)
    check(json.loads(edge.stdout.readline())["address"])
    edge.terminate()
    assert edge.wait(60) == 0
assert (
    subprocess.run(f"{command} --unary Get".split(), capture_output=True, timeout=100).returncode
    == 2
)


async def embedded():
    unary = ["shop.Orders/Get", "shop.Prices/*"]
    settings = {
        "upstreams": [behind],
        "tls": None,
        "upstream_tls": None,
        "access": Access("rules.toml"),
    }
    async with open_upstream_edge("127.0.0.1:0", unary=unary, **settings) as edge:
        await trio.to_thread.run_sync(check, edge.node.address)


trio.run(embedded)
upstream.stop(0)
