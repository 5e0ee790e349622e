"""Mutual TLS with certificates of the command, which are renewed and revoked while it runs."""

import asyncio
import json
import subprocess
from pathlib import Path

import ztransport as zt
from ztransport import certs


def command(words):
    done = subprocess.run(
        ["ztransport", *words.split()], capture_output=True, text=True, timeout=100
    )
    return done.returncode, done.stdout


def files(name):
    paths = {
        "certificate_chain_path": f"pki/{name}.chain.pem",
        "private_key_path": f"pki/{name}.key.pem",
    }
    return {**paths, "trust": ("pki/ca.pem",)}


async def call(address, name, **tls):
    async with zt.open_node(None, cluster="c", node_id=name, tls=zt.TLSConfig(**tls)) as node:
        try:
            peer = await node.connect(address)
        except zt.TLSError as error:
            assert error.cause and error.remedy
            return type(error)
        assert (peer.tls.version, peer.tls.alpn) == ("TLSv1.3", "zt/1")
        return (await peer.request("who", b"")).decode(), peer.identity.dns


async def main():
    tls = zt.TLSConfig(
        **files("bank"),
        client_auth="required",
        allowed_identities=("*.shop.example", "!old.shop.example"),
        node_identities={"*": "{node_id}.shop.example"},
        crl_paths=("pki/crl.pem",),
    )
    async with zt.open_node("127.0.0.1:0", cluster="c", node_id="bank", tls=tls) as bank:
        bank.handle("who", lambda message: message.peer.identity.dns[0].encode())
        assert await call(bank.address, "till", **files("till")) == ("till.shop.example", ())
        assert await call(bank.address, "old", **files("old")) is zt.IdentityNotAllowed
        assert await call(bank.address, "impostor", **files("till")) is zt.IdentityNotAllowed
        assert (
            await call(bank.address, "till", trust=("pki/ca.pem",)) is zt.ClientCertificateRequired
        )
        other = certs.create_authority("other").certificate_pem
        assert await call(bank.address, "till", trust=(other,)) is zt.UntrustedIssuer

        assert command("certs issue pki bank 127.0.0.1 bank.example --replace")[0] == 0
        while not bank.statistics().tls_reloads:
            await asyncio.sleep(0.05)
        assert await call(bank.address, "till", **files("till")) == (
            "till.shop.example",
            ("bank.example",),
        )

        till = certs.Leaf(Path("pki/till.chain.pem").read_bytes(), b"")
        Path("pki/crl.pem").write_bytes(authority.revoke([till]))
        await bank.reload_tls()
        assert await call(bank.address, "till", **files("till")) is zt.CertificateRevoked


code, written = command("certs init pki bank=127.0.0.1 till=till.shop.example old=old.shop.example")
assert code == 0 and written.split()[:4] == [
    "pki/ca.pem",
    "pki/ca.key",
    "pki/bank.chain.pem",
    "pki/bank.key.pem",
]
assert Path("pki/till.key.pem").stat().st_mode & 0o777 == 0o600
assert command("certs init pki")[0] == 2
assert "till.shop.example" in json.dumps(
    json.loads(command("certs show pki/till.chain.pem --json")[1])
)
assert (
    command("tls check pki/bank.chain.pem pki/bank.key.pem --trust pki/ca.pem --profile strict")[0]
    == 0
)
assert command("tls check pki/bank.chain.pem pki/till.key.pem --trust pki/ca.pem")[0] == 1
authority = certs.load_authority(Path("pki"))
Path("pki/crl.pem").write_bytes(authority.revoke([]))
asyncio.run(main())
