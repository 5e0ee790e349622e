"""An edge tells equal names of two identity providers apart, in its rules and in its audit log."""

import json
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import grpc
from joserfc import jwt
from joserfc.jwk import ECKey


def command(words):
    done = subprocess.run(
        ["ztransport", *words.split()], capture_output=True, text=True, timeout=100
    )
    return done.returncode, done.stdout.strip()


upstream = grpc.server(ThreadPoolExecutor(2))
methods = dict.fromkeys(
    ("Read", "Erase"), grpc.unary_unary_rpc_method_handler(lambda request, context: b"done")
)
upstream.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("notes.Notes", methods)])
port = upstream.add_insecure_port("127.0.0.1:0")
upstream.start()

Path("rules.toml").write_text(
    '[[allow]]\ncallers = "portal"\ncalls = "notes.Notes/Read"\nissuers = "*"\n\n'
    '[[allow]]\ncallers = "portal"\ncalls = "notes.Notes/Erase"\nissuers = "https://staff.example"\n'
)
assert command("certs init pki edge=127.0.0.1")[0] == 0
_, verifier = command("audit key audit.key --name gate")
words = (
    f"ztransport edge --listen 127.0.0.1:0 --node-id gate --upstream 127.0.0.1:{port} --dial plaintext"
    " --certificate-chain pki/edge.chain.pem --private-key pki/edge.key.pem --message-bytes-max 8M"
    " --access rules.toml --audit audit --audit-key audit.key"
)
tokens = {}
for name in "staff", "partners":  # Their keys are files, so nothing is fetched.
    key, issuer = ECKey.generate_key("P-256", {"kid": name}), f"https://{name}.example"
    Path(f"{name}.json").write_text(json.dumps({"keys": [key.as_dict(private=False)]}))
    claims = {
        "iss": issuer,
        "aud": "notes",
        "sub": "portal",
        "client_id": "portal",
        "exp": int(time.time()) + 600,
    }
    tokens[name] = jwt.encode({"alg": "ES256", "kid": name, "typ": "at+jwt"}, claims, key)
    words += f" --issuer {issuer} --jwks-url file:{name}.json --audience notes"
edge = subprocess.Popen(words.split(), stdout=subprocess.PIPE)
ready = json.loads(edge.stdout.readline())

with grpc.secure_channel(
    ready["address"], grpc.ssl_channel_credentials(Path("pki/ca.pem").read_bytes())
) as channel:

    def call(provider, method):
        headers = [("authorization", f"Bearer {tokens[provider]}")]
        try:
            return channel.unary_unary(f"/notes.Notes/{method}")(b"", metadata=headers, timeout=60)
        except grpc.RpcError as error:
            return error.code().name

    assert call("staff", "Erase") == call("partners", "Read") == b"done"
    assert call("partners", "Erase") == "PERMISSION_DENIED"

edge.terminate()
assert edge.wait(60) == 0
upstream.stop(0)
lines = [json.loads(line) for line in Path("audit/000001.jsonl").read_text().splitlines()]
assert [(line["actor"], line["issuer"], line["result"]) for line in lines if line["status"]] == [
    ("portal", "https://staff.example", "SUCCESS"),
    ("portal", "https://partners.example", "SUCCESS"),
    ("portal", "https://partners.example", "DENIED"),
]
assert command(f"audit verify audit --key {verifier}")[0] == 0
