"""The test cases for private key files. Each `Cell` has a file, settings and an outcome."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cache, partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.asymmetric import dsa, ec, ed448, ed25519, rsa

import ztransport as zt
from tests.support.key_formats import forms
from tests.support.key_formats.forms import OPENSSH, PASSWORD, TRADITIONAL, Pair

FILE = "node.key"
LOADS = "loads"
LARGE_BYTES = 100 << 20
ROUNDS_MAX = 10_000_000
SECRET_CHARACTERS_MIN = 40
SWAPS = 100
"""The number of times that the key file is loaded while another thread replaces it."""


@cache
def p256() -> Pair:
    """The P-256 key and certificate that a test case uses unless it names another pair."""
    return forms.pair(ec.generate_private_key(ec.SECP256R1()))


@cache
def rsa2048() -> Pair:
    """An RSA key pair, for the formats that exist only for RSA."""
    return forms.pair(rsa.generate_private_key(65537, 2048))


@cache
def other(kind: str) -> Pair:
    """A key pair for "Ed25519", "P-384" or "P-521"."""
    if kind == "Ed25519":
        return forms.pair(ed25519.Ed25519PrivateKey.generate())
    curve = ec.SECP384R1() if kind == "P-384" else ec.SECP521R1()
    return forms.pair(ec.generate_private_key(curve))


@cache
def unsupported(kind: str) -> Pair:
    """An "Ed448" or "DSA" key, which we do not support, paired with an unrelated certificate."""
    key: Any = (
        ed448.Ed448PrivateKey.generate() if kind == "Ed448" else dsa.generate_private_key(2048)
    )
    return Pair(key, p256().certificate)


def write(folder: Path, content: bytes, mode: int = 0o600) -> None:
    """Write the key file with these permissions."""
    path = folder / FILE
    path.write_bytes(content)
    path.chmod(mode)


@dataclass(frozen=True)
class Cell:
    """One kind of key file. `expected` is `LOADS`, or text that the error message must contain."""

    name: str
    expected: str
    content: Callable[[], bytes] | None
    own: Callable[[], Pair] = p256
    password: bytes | None = None
    mode: int = 0o600
    profile: str = "standard"
    place: Callable[[Path], None] | None = field(default=None)
    """Creates something other than a plain file at the key's path, such as a link or a FIFO."""

    def prepare(self, folder: Path) -> zt.TLSConfig:
        """Create the key file, and return a TLS configuration that uses it."""
        if self.content is not None:
            write(folder, self.content(), self.mode)
        if self.place is not None:
            self.place(folder)
        own = self.own()
        return zt.TLSConfig(
            certificate_chain=own.chain,
            private_key_path=folder / FILE,
            private_key_password=self.password,
            trust=(own.chain,),
            profile=self.profile,  # type: ignore[arg-type]
        )


def is_expected(expected: str, text: str) -> bool:
    """Return whether the result of loading a key is the `expected` one: `LOADS` or an error."""
    return text == LOADS if expected == LOADS else text != LOADS and expected in text


def outcome(cell: Cell, folder: Path) -> str:
    """Load a key file, and return `LOADS` or the error's text, which must quote no secret."""
    config = cell.prepare(folder)
    try:
        config.load()
    except zt.ConfigurationError as error:
        return _reason(error, folder / FILE)
    return LOADS


def _reason(error: zt.ConfigurationError, path: Path) -> str:
    """Return the error text after the path, checking that it has the path and no secret."""
    text = str(error)
    assert text.startswith(f"{path}: "), text
    assert not any(secret in text + repr(error) for secret in _secrets(path))
    return text.removeprefix(f"{path}: ")


def _secrets(path: Path) -> list[str]:
    """Return the passphrase, and the file's lines that are long enough to be key material."""
    is_key = path.is_file() and path.stat().st_size < LARGE_BYTES
    lines = path.read_bytes().decode("latin-1").splitlines() if is_key else []
    return [PASSWORD.decode(), *(line for line in lines if len(line) >= SECRET_CHARACTERS_MIN)]


def _symlink(folder: Path) -> None:
    (folder / "real").write_bytes(p256().pem())
    (folder / "real").chmod(0o600)
    (folder / FILE).symlink_to(folder / "real")


def _dangling(folder: Path) -> None:
    (folder / FILE).symlink_to(folder / "gone")


def _pipe(folder: Path) -> None:
    os.mkfifo(folder / FILE)


def _large(folder: Path) -> None:
    write(folder, p256().pem())
    os.truncate(folder / FILE, LARGE_BYTES)


@contextmanager
def replacing(folder: Path, replace: Callable[[Path, bytes], None]) -> Iterator[None]:
    """Keep replacing the key file in a thread, alternating between two encodings of one key."""
    over = threading.Event()
    contents = (p256().pem(), p256().pem(TRADITIONAL))

    def run() -> None:
        while not over.is_set():
            for content in contents:
                replace(folder, content)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()


def by_rename(folder: Path, content: bytes) -> None:
    """Replace the key file atomically."""
    new = folder / "new"
    new.touch(mode=0o600)
    new.write_bytes(content)
    new.replace(folder / FILE)


def in_place(folder: Path, content: bytes) -> None:
    """Truncate and rewrite the key file, so that a concurrent reader may see a part of it."""
    (folder / FILE).write_bytes(content)


def replaced(folder: Path, replace: Callable[[Path, bytes], None]) -> set[str]:
    """Load the key repeatedly while its file is being replaced; return the distinct outcomes."""
    write(folder, p256().pem())
    cell = Cell("", LOADS, None)
    with replacing(folder, replace):
        return {outcome(cell, folder) for _ in range(SWAPS)}


def _supported() -> list[Cell]:
    kinds: dict[str, Callable[[], Pair]] = {"P-256": p256, "RSA 2048": rsa2048}
    kinds |= {kind: partial(other, kind) for kind in ("P-384", "P-521", "Ed25519")}
    return [cell for kind, own in kinds.items() for cell in _both(kind, own)]


def _both(kind: str, own: Callable[[], Pair]) -> tuple[Cell, Cell]:
    pem = Cell(f"{kind}, PKCS#8 PEM", LOADS, lambda: own().pem(), own)
    return pem, Cell(f"{kind}, PKCS#8 DER", LOADS, lambda: own().der(), own)


def _traditional() -> list[Cell]:
    return [
        Cell("PKCS#1 PEM", LOADS, lambda: rsa2048().pem(TRADITIONAL), rsa2048),
        Cell("PKCS#1 DER", LOADS, lambda: rsa2048().der(TRADITIONAL), rsa2048),
        Cell(
            "PKCS#1 with DEK-Info",
            "DEK-Info",
            lambda: rsa2048().pem(TRADITIONAL, PASSWORD),
            rsa2048,
            PASSWORD,
        ),
        Cell("SEC1 PEM", LOADS, lambda: p256().pem(TRADITIONAL)),
        Cell("SEC1 DER", LOADS, lambda: p256().der(TRADITIONAL)),
        Cell(
            "SEC1 with DEK-Info",
            "DEK-Info",
            lambda: p256().pem(TRADITIONAL, PASSWORD),
            password=PASSWORD,
        ),
    ]


def _encrypted() -> list[Cell]:
    def pem() -> bytes:
        return p256().pem(password=PASSWORD)

    def der() -> bytes:
        return p256().der(password=PASSWORD)

    triple = (forms.DES_EDE3_CBC, 8)
    return [
        Cell("encrypted PKCS#8 PEM, right passphrase", LOADS, pem, password=PASSWORD),
        Cell("encrypted PKCS#8 DER, right passphrase", LOADS, der, password=PASSWORD),
        Cell("encrypted PKCS#8, wrong passphrase", "it is wrong", pem, password=b"wrong"),
        Cell("encrypted PKCS#8, no passphrase", "give private_key_password", pem),
        Cell("encrypted PKCS#8, empty passphrase", "it is wrong", pem, password=b""),
        Cell("PBES1 with 3DES", "is encrypted", forms.sealed_by_pbes1, password=PASSWORD),
        Cell(
            "PBES2 with 3DES",
            "is encrypted",
            lambda: forms.sealed_by_pbes2(2048, *triple),
            password=PASSWORD,
        ),
        Cell(
            "PBES2 with more than 10 million rounds",
            "more work",
            lambda: forms.sealed_by_pbes2(ROUNDS_MAX + 1),
            password=PASSWORD,
        ),
    ]


def _stores() -> list[Cell]:
    def store() -> bytes:
        return p256().store(PASSWORD)

    return [
        Cell("PKCS#12, right passphrase", LOADS, store, password=PASSWORD),
        Cell("PKCS#12, wrong passphrase", "it is wrong", store, password=b"wrong"),
        Cell("PKCS#12, no passphrase", "give private_key_password", store),
        Cell("PKCS#12, empty passphrase", "it is wrong", store, password=b""),
        Cell("PKCS#12 that is not encrypted", LOADS, lambda: p256().store(None)),
        Cell(
            "PKCS#12 with 3DES",
            "legacy",
            lambda: p256().store(PASSWORD, old=True),
            password=PASSWORD,
        ),
    ]


def _unsupported() -> list[Cell]:
    unrelated = forms.pair(ec.generate_private_key(ec.SECP256R1()))
    return [
        Cell("DSA, PKCS#8", "is a DSA key", lambda: unsupported("DSA").pem()),
        Cell("DSA, traditional", "is a DSA key", lambda: unsupported("DSA").pem(TRADITIONAL)),
        Cell("RSASSA-PSS", "is an RSASSA-PSS key", lambda: forms.for_pss(rsa2048().der())),
        Cell("Ed448", "neither an RSA", lambda: unsupported("Ed448").pem()),
        Cell("OpenSSH", "is an OpenSSH key", lambda: p256().pem(OPENSSH)),
        Cell("the key of another certificate", "is not the key of the first", unrelated.pem),
        Cell("the key of another kind", "is not the key of the first", lambda: rsa2048().pem()),
        Cell("two keys", "more than one", lambda: p256().pem() + rsa2048().pem()),
    ]


def _with_extra_bytes() -> list[Cell]:
    return [
        Cell("CRLF", LOADS, lambda: p256().pem().replace(b"\n", b"\r\n")),
        Cell("BOM", LOADS, lambda: b"\xef\xbb\xbf" + p256().pem()),
        Cell("trailing junk", LOADS, lambda: p256().pem() + b"trailing junk\n"),
        Cell("trailing junk behind DER", "", lambda: p256().der() + b"junk"),
        Cell("half a file", "", lambda: p256().pem()[:80]),
    ]


def _files() -> list[Cell]:
    def pem() -> bytes:
        return p256().pem()

    def with_mode(mode: int, profile: str, expected: str) -> Cell:
        return Cell(
            f"mode {mode:04o}, profile {profile}", expected, pem, mode=mode, profile=profile
        )

    return [
        with_mode(0o640, "standard", LOADS),
        with_mode(0o640, "strict", "its group"),
        with_mode(0o644, "standard", LOADS),
        with_mode(0o444, "standard", LOADS),
        with_mode(0o644, "strict", "chmod 600"),
        with_mode(0o646, "standard", "chmod 600"),
        with_mode(0o646, "zeebe", LOADS),
        Cell("symbolic link", LOADS, None, place=_symlink),
        Cell("dangling link", "No such file", None, place=_dangling),
        Cell("FIFO", "not a regular file", None, place=_pipe),
        Cell("directory", "directory", None, place=lambda folder: (folder / FILE).mkdir()),
        Cell("0 bytes", "is empty", lambda: b""),
        Cell("100 MB", "larger than", None, place=_large),
    ]


def cells() -> list[Cell]:
    """Return every test case: one for each kind of key file."""
    return [
        *_supported(),
        *_traditional(),
        *_encrypted(),
        *_stores(),
        *_unsupported(),
        *_with_extra_bytes(),
        *_files(),
    ]
