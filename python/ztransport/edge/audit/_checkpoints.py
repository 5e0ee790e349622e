"""Signed checkpoints and their Ed25519 keys, in the format of https://c2sp.org/signed-note."""

from __future__ import annotations

import base64
import os
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple

from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey

from ztransport._errors import ConfigurationError, Error
from ztransport._formats.files import read_bytes, read_text, value_of

ED25519: Final = b"\x01"
"""The signature type of https://c2sp.org/signed-note."""

NOTE_BYTES_MAX: Final = 64 << 10
"""Size limit of a key file and of a checkpoint."""

KEY_BYTES: Final = 32
SIGNATURE_BYTES: Final = 64
PRIVATE: Final = "PRIVATE+KEY+"
STATE: Final = "/state"

_NO_VERIFIER: Final = (
    "this is no verifier key: give the line that `ztransport audit key` printed, or its file"
)


class LogChanged(Error):
    """Verification found that a log was modified. The message names the affected part."""


class Checkpoint(NamedTuple):
    """The number of lines and the Merkle root of a log file at one point in time."""

    origin: str
    """The file's identity: the key's name, the worker number if any, and the file number."""
    size: int
    root: bytes

    @property
    def text(self) -> str:
        """The checkpoint in the text form that is signed."""
        return f"{self.origin}\n{self.size}\n{base64.b64encode(self.root).decode()}\n"


class State(NamedTuple):
    """Extra signed fields of a checkpoint: whether its log file is closed, and its predecessor."""

    is_closed: bool = False
    """Whether the edge has rotated the file or shut down, so that no line may follow."""
    previous: bytes = b""
    """The SHA-256 of the previous file's final checkpoint; empty if there is none yet."""

    def __bytes__(self) -> bytes:
        return bytes([self.is_closed]) + self.previous

    def text(self, checkpoint: Checkpoint) -> bytes:
        """Return the bytes to sign. A leading zero byte sets them apart from a checkpoint."""
        return b"\0state\n" + checkpoint.text.encode() + bytes(self)


class Note(NamedTuple):
    """A checkpoint file whose signatures are verified."""

    checkpoint: Checkpoint
    state: State | None
    digest: bytes

    @property
    def is_closed(self) -> bool:
        """Whether the checkpoint marks its file as complete, so that no line may follow."""
        return self.state is not None and self.state.is_closed


class VerifierKey:
    """A public key with its name, as `ztransport audit key` prints it."""

    def __init__(self, text: str) -> None:
        """Parse ``NAME+ID+KEY``. Raises `ConfigurationError`."""
        try:
            self.name, _, key = text.strip().split("+", 2)
            public = _key_bytes(key)
            self._public = Ed25519PublicKey.from_public_bytes(public)
        except ValueError:
            raise ConfigurationError(_NO_VERIFIER) from None
        self._text = _verifier_text(self.name, public)
        if self._text != text.strip():
            raise ConfigurationError(_NO_VERIFIER)
        self._id = bytes.fromhex(self._text.split("+")[1])

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> VerifierKey:
        """Read a file with a verifier key or a signing key. Raises `ConfigurationError`."""
        text = value_of(read_text(path, "it should hold a verifier key", NOTE_BYTES_MAX))
        return SigningKey.load(path).verifier if text.startswith(PRIVATE) else cls(text)

    def __str__(self) -> str:
        return self._text

    def accepts(self, signature: bytes, text: bytes) -> bool:
        """Whether ``signature`` is a valid signature of ``text`` under this key."""
        try:
            self._public.verify(signature, text)
        except InvalidSignature:
            return False
        return True

    def signature_line(self, signature: bytes, suffix: str = "") -> str:
        """Return the line of a signed note that holds a signature."""
        return f"— {self.name}{suffix} {base64.b64encode(self._id + signature).decode()}\n"

    def read(self, path: Path) -> Checkpoint:
        """Read a checkpoint. Raises `LogChanged` unless this key has signed it."""
        return self.read_note(path, cosigned=True).checkpoint

    def read_note(self, path: Path, *, cosigned: bool = False) -> Note:
        """Read and verify a checkpoint file. With ``cosigned``, other keys may have signed too."""
        if not path.exists():
            raise LogChanged(f"the checkpoint {path} is missing")
        content = read_bytes(path, "it should hold a checkpoint", NOTE_BYTES_MAX)
        changed = f"{path} is no checkpoint, or was changed (line endings and spaces count)"
        try:
            found, signatures = _parse_note(content)
        except ValueError:
            raise LogChanged(changed) from None
        signature, state = signatures.get((self.name, self._id), b""), None
        if not self.accepts(signature, found.text.encode()):
            raise LogChanged(f"{path} was changed, or signed with another key than {self}")
        expected = f"{found.text}\n{self.signature_line(signature)}"
        if more := signatures.get((self.name + STATE, self._id)):
            signature, rest = more[:SIGNATURE_BYTES], more[SIGNATURE_BYTES:]
            state = State(rest[:1] == b"\1", rest[1:])
            if not self.accepts(signature, state.text(found)):
                raise LogChanged(changed)
            expected += self.signature_line(signature + bytes(state), STATE)
        if not cosigned and content != expected.encode():
            raise LogChanged(changed)
        return Note(found, state, sha256(content).digest())


def _parse_note(content: bytes) -> tuple[Checkpoint, dict[tuple[str, bytes], bytes]]:
    """Return a checkpoint, and its signatures by name and key id. Raises `ValueError`."""
    text, _, lines = content.decode().rpartition("\n\n")
    origin, size, root = text.split("\n")
    signatures = {}
    for line in lines.splitlines():
        _, name, encoded = line.split(" ")
        signature = base64.b64decode(encoded, validate=True)
        signatures[name, signature[:4]] = signature[4:]
    return Checkpoint(origin, int(size), base64.b64decode(root, validate=True)), signatures


def _verifier_text(name: str, public: bytes) -> str:
    identifier = sha256(name.encode() + b"\n" + ED25519 + public).digest()[:4]
    return f"{name}+{identifier.hex()}+{base64.b64encode(ED25519 + public).decode()}"


class SigningKey:
    """A private key (Ed25519) with its name."""

    def __init__(self, name: str, private: Ed25519PrivateKey) -> None:
        if not name or "+" in name or name.split() != [name] or not name.isprintable():
            raise ConfigurationError(f"{name!r} cannot name a key: leave out spaces and +")
        self.name = name
        """The signer's name, such as an edge's ``node_id``."""
        self._private = private
        self.verifier = VerifierKey(_verifier_text(name, private.public_key().public_bytes_raw()))
        """The public key, which auditors need to verify the log."""

    @classmethod
    def load(cls, path: str | os.PathLike[str]) -> SigningKey:
        """Read a file that `write` made. Raises `ConfigurationError`."""
        remedy = "make one with `ztransport audit key`"
        text = value_of(read_text(path, remedy, NOTE_BYTES_MAX))
        with suppress(ValueError):
            name, identifier, key = text.removeprefix(PRIVATE).split("+", 2)
            found = cls(name, Ed25519PrivateKey.from_private_bytes(_key_bytes(key)))
            # A public key's bytes would also parse as a private key. Only comparing the key id
            # detects that mistake.
            if text.startswith(PRIVATE) and str(found.verifier).startswith(f"{name}+{identifier}+"):
                return found
        raise ConfigurationError(
            f"{path} holds no private key for an audit log (a verifier key cannot sign): {remedy}"
        )

    def write(self, path: Path) -> None:
        """Write the key into a new file that only its owner can read. Raises `OSError`."""
        identifier = str(self.verifier).split("+", 2)[1]
        key = base64.b64encode(ED25519 + self._private.private_bytes_raw()).decode()
        path.touch(mode=0o600, exist_ok=False)
        path.write_text(f"{PRIVATE}{self.name}+{identifier}+{key}\n", encoding="utf-8")

    def sign(self, text: bytes) -> bytes:
        """Return the signature of a text."""
        return self._private.sign(text)

    def note(self, checkpoint: Checkpoint, state: State | None = None) -> str:
        """Return a checkpoint with its signatures."""
        text, line = checkpoint.text, self.verifier.signature_line
        note = f"{text}\n{line(self.sign(text.encode()))}"
        if state is not None:
            note += line(self.sign(state.text(checkpoint)) + bytes(state), STATE)
        return note


def _key_bytes(text: str) -> bytes:
    """Decode a Base64 key with its type byte into the raw Ed25519 bytes. Raises `ValueError`."""
    found = base64.b64decode(text, validate=True)
    if len(found) != 1 + KEY_BYTES or found[:1] != ED25519:
        raise ValueError("no Ed25519 key")
    return found[1:]
