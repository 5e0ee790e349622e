"""Checks the attacks' own encoders and TLS client, which are independent of the library's."""

from __future__ import annotations

from pathlib import Path

import trio

import ztransport as zt
from tests.abuse import records, wire
from tests.abuse.raw import Raw, Target, dial
from tests.support.tls import LOOPBACK, config
from ztransport.certs import Authority


def test_the_decoder_yields_the_same_frames_wherever_its_input_is_split() -> None:
    data = wire.hello("c") + wire.request(1, wire.request_id(1, 0), b"x") + wire.frame(wire.PING)
    whole = wire.Decoder().take(data)
    assert [one.kind for one in whole] == [wire.HELLO, wire.REQUEST, wire.PING]
    for cut in range(len(data) + 1):
        decoder = wire.Decoder()
        assert decoder.take(data[:cut]) + decoder.take(data[cut:]) == whole


def test_the_raw_client_encrypts_tls_records_as_in_the_rfc_8448_example() -> None:
    """The test vector is the client's application data record in section 3 of RFC 8448."""
    secret = bytes.fromhex("9e40646ce79a7f9dc05af8889bce6552875afa0b06df0087f792ebb7c17504a5")
    sealer = records.Sealer(secret, "TLS_AES_128_GCM_SHA256")
    record = sealer.seal(records.APPLICATION_DATA, bytes(range(50)))
    assert record.hex().startswith("1703030043a23f7054b62c94d0affafe8228ba55cbefacea42f914aa66bc")


async def test_the_raw_client_completes_a_handshake_that_needs_a_hello_retry(
    authority: Authority, tmp_path: Path
) -> None:
    """OpenSSL sends a key share for at most one of the two groups that the servers accept.

    So at least one server must answer with a HelloRetryRequest.
    """
    (trust := tmp_path / "ca.pem").write_bytes(authority.certificate_pem)

    def connect(target: Target) -> str:
        with Raw(dial(target), target.context()) as raw:
            raw.handshake()
            return raw.cipher_suite

    for group in ("X25519", "secp256r1"):
        tls = config(authority.issue(LOOPBACK), groups=(group,))
        async with zt.open_node("127.0.0.1:0", cluster="c", node_id="n", tls=tls) as node:
            suite = await trio.to_thread.run_sync(connect, Target(node.address, "c", trust))
        assert suite.startswith("TLS_")
