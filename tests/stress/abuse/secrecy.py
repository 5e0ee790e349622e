"""Searches logs, reprs and tracebacks for the server's private key."""

from __future__ import annotations

import base64
import traceback
from collections.abc import Iterator
from pathlib import Path

import trio

import ztransport as zt
from tests.stress.abuse.cases import Case
from tests.stress.abuse.server import CLUSTER
from tests.stress.abuse.stage import Stage

PIECE_CHARACTERS = 32


def fragments(key_pem: bytes) -> Iterator[bytes]:
    """Yield byte strings that would reveal a private key if they appeared in any output.

    They are pieces of its PEM text, and its secret number as raw bytes, as hex and as a repr.
    """
    body = b"".join(key_pem.splitlines()[1:-1])
    # Skip the DER header, which all keys of this algorithm share.
    secret = base64.b64decode(body)[36:68]
    yield from (body[at : at + PIECE_CHARACTERS] for at in range(48, len(body) - 32, 16))
    yield from (secret, secret.hex().encode(), repr(secret)[2:-1].encode())


def key_leaks(case: Case) -> None:
    """The private key appears in no log or stderr of this run, and in no repr or error."""
    key_pem, outputs = case.stage.leaf.key_pem, case.stage.outputs()
    outputs["provoked"] = "\n".join(trio.run(_provoke, case.stage, key_pem)).encode()
    planted = list(fragments(key_pem))
    found = [name for name, text in outputs.items() if any(piece in text for piece in planted)]
    size = sum(len(text) for text in outputs.values())
    case.checks.note(f"{len(outputs)} outputs, {size:,} bytes")
    case.checks.check(f"found {found or 0}", not found)


async def _provoke(stage: Stage, key_pem: bytes) -> list[str]:
    """Return the reprs of a valid TLS configuration, and the tracebacks of several invalid ones."""
    chain = stage.leaf.chain_pem
    good = zt.TLSConfig(certificate_chain=chain, private_key=key_pem)
    text = [repr(good), str(good), repr(good.load())]
    cut, twice = key_pem[: len(key_pem) // 2], key_pem + key_pem
    other = key_pem.replace(b"PRIVATE KEY", b"CERTIFICATE")
    for chain_pem, private in ((chain, cut), (chain, other), (key_pem, key_pem), (key_pem, twice)):
        config = zt.TLSConfig(certificate_chain=chain_pem, private_key=private)
        text.append(await _failure(config))
    text.append(await _failure(zt.TLSConfig(trust=(key_pem,))))
    path = Path(stage.trust.parent / "missing.key")
    text.append(await _failure(zt.TLSConfig(certificate_chain=chain, private_key_path=path)))
    return text


async def _failure(config: zt.TLSConfig) -> str:
    text = repr(config)
    try:
        async with zt.open_node("127.0.0.1:0", cluster=CLUSTER, node_id="leaky", tls=config):
            pass
    except zt.Error:
        text += traceback.format_exc()
    return text
