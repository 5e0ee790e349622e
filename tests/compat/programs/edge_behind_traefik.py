"""An edge names a caller by the first certificate of the chain that Traefik forwards.

This program takes Traefik's place. A header that cannot be read is refused, and reaches the operator's log.
Each header holds one client's chain: nothing is promised for several.
"""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc

HEADER = "x-forwarded-tls-client-cert"


def chain_of(name):
    bodies = re.findall(
        r"BEGIN CERTIFICATE-----(.*?)-----END", Path(f"pki/{name}.chain.pem").read_text(), re.DOTALL
    )
    return ["".join(body.split()) for body in bodies]


def who(request, context):
    return dict(context.invocation_metadata())["caller"].encode()


upstream = grpc.server(ThreadPoolExecutor(2))
methods = {"Read": grpc.unary_unary_rpc_method_handler(who)}
upstream.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("notes.Notes", methods)])
port = upstream.add_insecure_port("127.0.0.1:0")
assert port
upstream.start()

subprocess.run(
    "ztransport certs init pki reader=reader.example guest=guest.example".split(), check=True
)
Path("rules.toml").write_text('[[allow]]\ncallers = "reader.example"\ncalls = "notes.Notes/Read"\n')
words = (
    f"ztransport edge --listen 127.0.0.1:0 --upstream 127.0.0.1:{port} --plaintext --access rules.toml"
    f" --certificates --proxy 127.0.0.1 --proxy-certificate {HEADER}"
)
edge = subprocess.Popen(words.split(), stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
with grpc.insecure_channel(
    json.loads(edge.stdout.readline())["address"], [("grpc.enable_http_proxy", 0)]
) as channel:

    def call(certificates):
        try:
            return channel.unary_unary("/notes.Notes/Read")(
                b"", 60, [(HEADER, ",".join(certificates))]
            )
        except grpc.RpcError as error:
            return error.code().name

    reader, guest = chain_of("reader"), chain_of("guest")
    assert len(reader) > 1 and call(reader[:1]) == call(reader) == b"reader.example"
    assert call(guest) == "PERMISSION_DENIED"
    assert {call(["unreadable"]) for _ in range(20)} == {"UNAVAILABLE"}

edge.terminate()
log = edge.communicate(timeout=60)[1]
upstream.stop(0)
assert (
    edge.returncode == 0 and 0 < sum("notes.Notes/Read" in line for line in log.splitlines()) < 20
), log
