"""Two brokers and a gateway, set up by options, a file and variables, and a client of them."""

import json
import os
import subprocess
import zlib
from pathlib import Path

import ztransport.sync as zt


def server(words, **variables):
    process = subprocess.Popen(
        ["ztransport", *words.split()],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=os.environ | variables,
    )
    process.ready = json.loads(process.stdout.readline())
    return process


def command(words, given=b""):
    done = subprocess.run(
        ["ztransport", *words.split()], input=given, capture_output=True, timeout=100
    )
    return done.returncode, done.stdout.strip()


assert command("certs init pki node=127.0.0.1")[0] == 0
TLS = "--certificate-chain pki/node.chain.pem --private-key pki/node.key.pem --trust pki/ca.pem"
Path("broker.toml").write_text("""
cluster = "wrong"
partitions = 4
queue_messages_max = 9
[tls]
certificate_chain = "pki/node.chain.pem"
private_key = "pki/node.key.pem"
trust = ["pki/ca.pem"]
client_auth = "required"
[limits]
liveness_timeout_ms = "1m"
""")
brokers = [
    server(f"broker --listen 127.0.0.1:0 --cluster post --node-id b0 --partitions 2 {TLS} --client-auth required"
           " --queue-messages-max 3 --queue-bytes-max 1MiB --topics-max 8 --drain-timeout 1 --data-dir b0"),
    # Options win over variables, and those over files.
    server("broker --config broker.toml --partitions 2 --end-with-stdin --data-dir b1",
           ZTRANSPORT_CLUSTER="post", ZTRANSPORT_PARTITIONS="3", ZTRANSPORT_QUEUE_MESSAGES_MAX="3"),
]  # fmt: skip
addresses = [broker.ready["address"] for broker in brokers]
gateway = server(
    f"gateway --cluster post --partitions 2 {TLS} --broker {addresses[0]} --broker {addresses[1]}"
    " --waiting-max 100 --relays-max 10 --message-bytes-max 4MiB --log-level info"
)
address = gateway.ready["address"]
assert [(one["address"], one["negotiated"]["version"]) for one in gateway.ready["brokers"]] == [
    (one, "TLSv1.3") for one in addresses
]
assert command(f"request {address} echo - --cluster post --trust pki/ca.pem", b"hello") == (
    0,
    b"hello",
)
assert command(f"request {address} unknown --cluster post --trust pki/ca.pem --timeout 20s")[0] == 1
assert command("broker --cluster post")[0] == 2  # no plaintext unless it is asked for

with zt.open_node(
    None, cluster="post", node_id="client", tls=zt.TLSConfig(trust=("pki/ca.pem",))
) as node:
    peer = node.connect(address)
    for key in b"north", b"south-east":
        partition = {"partition": b"%d" % (zlib.crc32(key) % 2)}
        first = peer.request("publish", b"letter", metadata={"topic": key, "key": key})
        assert len(first) == 8
        stream = peer.open_stream("publish", key, metadata=partition)
        try:
            with stream:
                stream.send_many([b"card", b"parcel", b"too many"])
                stream.acknowledged(3)
            raise AssertionError("a full queue takes a message")
        except zt.Overloaded:
            assert stream.acknowledged_count == 2
        with peer.open_stream("subscribe", key, metadata=partition) as queued:
            assert [next(queued) for _ in range(4)] == [first, b"letter", b"card", b"parcel"]
            queued.acknowledge(4)

gateway.terminate()
brokers[0].terminate()
brokers[1].stdin.close()
assert [process.wait(60) for process in (gateway, *brokers)] == [0, 0, 0]
