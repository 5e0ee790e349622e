"""The edge forwards the codec of a content type, between Node's HTTP/2 client and server."""

import json
import shutil
import subprocess

import pytest
import trio

import ztransport as zt
from tests.support.upstreams import edge
from ztransport.edge import zeebe

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not shutil.which("node"), reason="no Node.js")]

GRPC, JSON, CBOR = "application/grpc", "application/grpc+json", "application/grpc+cbor"
SERVER = """
const server = require("http2").createServer((request, response) => {
  const received = request.headers["content-type"];
  const head = {"content-type": request.headers["reply-as"] ?? received, received};
  request.resume().on("end", () => {
    if (request.headers.fail || request.url.includes("Health"))
      return request.stream.respond({...head, "grpc-status": "12"}, {endStream: true});
    response.writeHead(200, head).addTrailers({"grpc-status": "0"});
    response.end(Buffer.alloc(5));
  });
}).listen(0, "127.0.0.1", () => console.log("127.0.0.1:" + server.address().port));
"""
CLIENT = """
const session = require("http2").connect("http://" + process.argv[1]);
const call = headers => new Promise(resolve =>
  session.request({":method": "POST", te: "trailers", ...headers})
    .on("response", head => resolve([head.received, head["content-type"]]))
    .resume().end(Buffer.alloc(5)));
Promise.all(JSON.parse(process.argv[2]).map(call))
  .then(results => { console.log(JSON.stringify(results)); session.close(); });
"""


@pytest.fixture(scope="module")
def upstream():
    with subprocess.Popen(["node", "-e", SERVER], stdout=subprocess.PIPE, text=True) as server:
        yield server.stdout.readline().strip()
        server.kill()


def call(method, content_type, **more):
    return {":path": f"/{method}", "content-type": content_type, **more}


async def types(address, *calls):
    """Return for each call the content types that the upstream and the client get."""
    command = ["node", "-e", CLIENT, address, json.dumps(calls)]
    return json.loads((await trio.run_process(command, capture_stdout=True)).stdout)


@pytest.mark.parametrize("unary", [[], ["a.B/*"]], ids=["stream", "unary"])
async def test_the_codec_of_another_service_is_forwarded_both_ways(upstream, unary):
    cases = [
        (call("a.B/C", JSON), [JSON, JSON]),
        (call("a.B/C", JSON, tags="a,b"), [JSON, JSON]),
        (call("a.B/C", JSON, **{"reply-as": CBOR}), [JSON, CBOR]),
        (call("a.B/C", JSON, **{"reply-as": GRPC}), [JSON, GRPC]),
        (call("a.B/C", JSON, fail="yes"), [JSON, JSON]),
        (call("a.B/C/refused", JSON), [None, JSON]),
        (call("a.B/C", GRPC), [GRPC, GRPC]),
        (call("a.B/C", f"{GRPC}; charset=utf-8"), [GRPC, GRPC]),
    ]
    async with edge(upstream, unary=unary) as (opened, _):
        found = await types(opened.node.address, *(sent for sent, _ in cases))
    assert found == [expected for _, expected in cases]


async def test_messages_that_the_rules_read_are_forwarded_as_protobuf(upstream):
    calls = [call(f"{zeebe.SERVICE}/{name}", JSON) for name in zeebe.CALLS]
    async with edge(upstream) as (opened, _):
        assert await types(opened.node.address, *calls) == [[GRPC, GRPC]] * len(calls)


async def test_other_nodes_neither_see_nor_send_a_codec(upstream):
    seen, settings = [], {"cluster": "c", "node_id": "n", "protocols": ("zt/1", "grpc")}
    async with zt.open_node("127.0.0.1:0", tls=None, **settings) as node:
        node.handle("a.B/C", lambda message: seen.append(message.metadata))
        assert await types(node.address, call("a.B/C", JSON)) == [[None, GRPC]]
        peer = await node.connect(upstream, protocol="grpc")
        metadata = dict.fromkeys(("content-type", "reply-as"), JSON.encode())
        headers = dict((await peer.request("a.B/C", b"", metadata=metadata)).headers)
    assert seen == [{}]
    assert (headers.keys(), headers["received"]) == ({"date", "received"}, GRPC.encode())
