"""A threaded gRPC server with mutual TLS, called by grpcio and by a node."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
import ztransport.grpc
import ztransport.sync as zt


def place(request, context):
    context.set_trailing_metadata(
        [("tenant", dict(context.invocation_metadata()).get("tenant", ""))]
    )
    if request != b"tea":
        context.abort(grpc.StatusCode.NOT_FOUND, "only tea")
    return b"order 7"


def follow(request, context):
    yield from (b"packed", b"sent")


subprocess.run("ztransport certs init pki node=127.0.0.1".split(), check=True, capture_output=True)
ca, key, chain = (
    Path("pki", name).read_bytes() for name in ("ca.pem", "node.key.pem", "node.chain.pem")
)
methods = {
    "Place": grpc.unary_unary_rpc_method_handler(place),
    "Follow": grpc.unary_stream_rpc_method_handler(follow),
}
server = ztransport.grpc.sync_server(ThreadPoolExecutor(4), maximum_concurrent_rpcs=50)
server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("shop.Orders", methods)])
credentials = ztransport.grpc.ssl_server_credentials(
    [(key, chain)], root_certificates=ca, require_client_auth=True
)
address = f"127.0.0.1:{server.add_secure_port('127.0.0.1:0', credentials)}"
server.start()

with grpc.secure_channel(address, grpc.ssl_channel_credentials(ca, key, chain)) as channel:
    assert channel.unary_unary("/shop.Orders/Place")(b"tea", timeout=60) == b"order 7"
    assert list(channel.unary_stream("/shop.Orders/Follow")(b"", timeout=60)) == [
        b"packed",
        b"sent",
    ]

tls = zt.TLSConfig(certificate_chain=chain, private_key=key, trust=("pki/ca.pem",))
with zt.open_node(None, cluster="any", node_id="client", tls=tls) as node:
    peer = node.connect(address, protocol="grpc")
    reply = peer.request("shop.Orders/Place", b"tea", metadata={"tenant": b"north"}, timeout=60)
    assert (reply, dict(reply.trailers)["tenant"]) == (b"order 7", b"north")
    with peer.open_stream("shop.Orders/Follow", reply, timeout=60) as stream:
        stream.finish()
        assert list(stream) == [b"packed", b"sent"]
    try:
        peer.request("shop.Orders/Place", b"coffee", timeout=60)
        raise AssertionError("a status is lost")
    except zt.Rejected as error:
        assert (ztransport.grpc.Status(error.code).name, error.text, error.retry_safe) == (
            "NOT_FOUND",
            "only tea",
            False,
        )

assert server.stop(5).wait(60)
