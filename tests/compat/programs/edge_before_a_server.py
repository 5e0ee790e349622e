"""An edge issues tokens, applies rules and audits the calls that it forwards to a gRPC server."""

import json
import ssl
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import grpc


def command(words, given=""):
    done = subprocess.run(
        ["ztransport", *words.split()], input=given, capture_output=True, text=True, timeout=100
    )
    return done.returncode, done.stdout.strip()


def who(request, context):
    headers = dict(context.invocation_metadata())
    assert "authorization" not in headers
    return headers["caller"].encode()


upstream = grpc.server(ThreadPoolExecutor(2))
methods = dict.fromkeys(("Read", "Erase"), grpc.unary_unary_rpc_method_handler(who))
upstream.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("notes.Notes", methods)])
port = upstream.add_insecure_port("127.0.0.1:0")
upstream.start()

Path("rules.toml").write_text(
    '[[allow]]\ncallers = "reader"\ncalls = "notes.Notes/Read"\nsources = "file"\n'
)
assert command("certs init pki edge=127.0.0.1")[0] == 0
assert command("users set users reader", "example-secret\n")[0] == 0
assert command("users list users") == (0, "reader")
code, verifier = command("audit key audit.key --name gate")
assert code == 0 and verifier.startswith("gate+")
assert command("access check rules.toml reader notes.Notes/Read --source file")[0] == 0
assert command("access check rules.toml reader notes.Notes/Erase --source file")[0] == 1

words = (
    f"ztransport edge --listen 127.0.0.1:0 --upstream 127.0.0.1:{port} --dial plaintext"
    " --certificate-chain pki/edge.chain.pem --private-key pki/edge.key.pem --users users"
    " --token-endpoint 127.0.0.1:0 --token-lifetime 5m --token-keys keys.json"
    " --access rules.toml --audit audit --audit-key audit.key --audit-failure refuse"
)
edge = subprocess.Popen(words.split(), stdout=subprocess.PIPE)
ready = json.loads(edge.stdout.readline())
web = build_opener(
    ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile="pki/ca.pem"))
)
form = b"grant_type=client_credentials&client_id=reader&client_secret=example-secret"
token = json.load(web.open(ready["token_url"], form, timeout=60))
assert (token["token_type"], token["expires_in"]) == ("Bearer", 300)
assert command("tokens rotate keys.json --after 1s")[0] == 0  # the token stays valid

with grpc.secure_channel(
    ready["address"], grpc.ssl_channel_credentials(Path("pki/ca.pem").read_bytes())
) as channel:

    def call(name, *headers):
        try:
            return channel.unary_unary(f"/notes.Notes/{name}")(b"", metadata=headers, timeout=60)
        except grpc.RpcError as error:
            return error.code().name

    bearer = ("authorization", f"Bearer {token['access_token']}")
    assert call("Read", bearer, ("caller", "admin")) == b"reader"
    assert call("Erase", bearer) == "PERMISSION_DENIED"
    assert call("Read") == "UNAUTHENTICATED"

edge.terminate()
assert edge.wait(60) == 0
upstream.stop(0)
lines = [json.loads(line) for line in Path("audit/000001.jsonl").read_text().splitlines()]
assert [
    (line["actor"], line["operation"], line["result"], line["status"])
    for line in lines
    if line["status"]
] == [
    ("reader", "IssueToken", "SUCCESS", "OK"),
    ("reader", "notes.Notes/Read", "SUCCESS", "OK"),
    ("reader", "notes.Notes/Erase", "DENIED", "PERMISSION_DENIED"),
    ("", "notes.Notes/Read", "DENIED", "UNAUTHENTICATED"),
]
assert [line["sequence"] for line in lines] == list(range(1, len(lines) + 1))
assert (
    command(
        f"audit verify audit --key {verifier} --checkpoint audit/000001.checkpoint --first-file 1"
    )[0]
    == 0
)
assert command("users remove users reader")[0] == 0
