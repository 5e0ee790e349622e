"""Reads and validates the user's message contents: a payload, per-message bodies, metadata."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import ztransport as zt
from ztransport._formats import files as formats
from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan import handler as handlers
from ztransport_bench.plan.handler import Handler

__all__ = [
    "BYTES_MAX",
    "SIZE_MAX",
    "Bodies",
    "Metadata",
    "as_headers",
    "as_http_headers",
    "metadata",
    "packed",
    "payload",
    "unpacked",
]

SIZE_MAX = zt.Limits().message_bytes_max
BYTES_MAX = 256 << 20
"""The limit on the total size of the message bodies for one measurement, which the load generator
holds in memory.
"""
FUNCTION = re.compile(r".+:[^\W\d][\w.]*")
KEY_BYTES_MAX = 255
PAIR_OVERHEAD_BYTES = 3
HEADER = re.compile(r"(?!grpc-|(?:te|content-type|host|connection)$)[0-9a-z_.-]+")
HTTP_HEADER = re.compile(r"(?i)(?!(?:content-length|transfer-encoding)$)[0-9a-z!#$%&'*+.^_`|~-]+")

Metadata = tuple[tuple[str, str], ...]


@dataclass(frozen=True, slots=True)
class Bodies:
    """Per-message bodies: a folder's files sent in a cycle, or a function of the message number."""

    files: tuple[bytes, ...] = field(default=(), repr=False)
    function: Handler | None = None
    names: tuple[str, ...] = field(default=(), repr=False, compare=False)
    """The path of each of the `files`, for error messages."""

    @property
    def digest(self) -> str:
        """A hash of the files, or of the function's code."""
        if self.function is not None:
            return self.function.digest
        return hashlib.sha256(packed(self.files)).hexdigest()


def packed(bodies: Iterable[bytes]) -> bytes:
    """Encode bodies for the load generator, each with a 4-byte little-endian length prefix."""
    return b"".join(len(body).to_bytes(4, "little") + body for body in bodies)


def unpacked(content: bytes) -> list[bytes]:
    """Split the output of `packed` into its bodies."""
    bodies = []
    offset = 0
    while offset + 4 <= len(content):
        start = offset + 4
        length = int.from_bytes(content[offset:start], "little")
        bodies.append(content[start : start + length])
        offset = start + length
    return bodies


def payload(given: Path | str | bytes | Callable[[int], Any] | None) -> bytes | Bodies | None:
    """Resolve the value of --payload: a file, a folder or a function. Raises BenchError."""
    if given is None or isinstance(given, bytes):
        return given
    if callable(given):
        return Bodies(function=handlers.of_function(given, None, "--payload"))
    path = Path(str(given)).expanduser()
    try:
        if path.is_dir():
            return _read_folder(path)
        if FUNCTION.fullmatch(path.name) and not path.exists():
            return Bodies(function=handlers.named(path.name, path.parent, None, "--payload"))
    except OSError as error:
        raise BenchError(f"--payload {given}: {error.strerror}; check the path") from None
    return _read_body(path)


def _read_body(path: Path) -> bytes:
    remedy = "--payload takes a file with one message, a folder of such files, or MODULE:FUNCTION"
    try:
        return formats.read_bytes(path, remedy, SIZE_MAX)
    except zt.ConfigurationError as error:
        raise BenchError(str(error)) from None


def _read_folder(path: Path) -> Bodies:
    """Read the files of a folder and its subfolders in order of name, without hidden ones."""
    files = []
    for entry in path.rglob("*"):
        is_hidden = any(part.startswith(".") for part in entry.relative_to(path).parts)
        if not is_hidden and not entry.is_dir():
            files.append(entry)
    files.sort()
    if not files:
        raise BenchError(f"--payload {path}: the folder is empty; put one message in each file")
    if sum(file.stat().st_size for file in files) > BYTES_MAX:
        raise BenchError(f"--payload {path}: the files exceed {BYTES_MAX >> 20} MiB; keep fewer")
    return Bodies(files=tuple(map(_read_body, files)), names=tuple(map(str, files)))


def metadata(
    given: Mapping[str, object] | Iterable[object], *, are_headers: bool = False
) -> Metadata:
    """Parse a mapping or KEY=VALUE words. Errors never show a value, which may be a token.

    A header's name has no colon, so it may also be written as "Name: value".
    """
    if isinstance(given, Mapping):
        pairs = [(str(key), _value_as_text(key, value)) for key, value in given.items()]
    else:
        pairs = [_split_pair(str(word), is_header=are_headers) for word in given]
    try:
        sizes = [(len(key.encode()), len(value.encode())) for key, value in pairs]
    except UnicodeError:
        raise BenchError("--metadata: keys and values must be valid UTF-8") from None
    keys_fit = all(0 < key_bytes <= KEY_BYTES_MAX for key_bytes, _ in sizes)
    has_repeated_key = len(dict(pairs)) < len(pairs)
    if not keys_fit or has_repeated_key:
        raise BenchError(f"--metadata: give each key once, with 1 to {KEY_BYTES_MAX} bytes")
    total = sum(PAIR_OVERHEAD_BYTES + key_bytes + value_bytes for key_bytes, value_bytes in sizes)
    total_max = zt.Limits().metadata_bytes_max
    if total > total_max:
        raise BenchError(f"--metadata: give at most {total_max:,} bytes")
    return tuple(pairs)


def _split_pair(word: str, *, is_header: bool) -> tuple[str, str]:
    key, equals, value = word.partition("=")
    if is_header and ":" in key:
        name, _, value = word.partition(":")
        return name.strip(), value.strip()
    if not equals:
        raise BenchError("--metadata: write KEY=VALUE, such as tenant=eu")
    return key.strip(), value


def as_headers(pairs: Metadata) -> Metadata:
    """Validate metadata as gRPC headers, and put its keys in lower case. Raises BenchError."""
    headers = {key.lower(): value for key, value in pairs}
    for key, value in headers.items():
        if not HEADER.fullmatch(key):
            raise BenchError(f"metadata {key}: gRPC reserves or forbids this key; choose another")
        if not key.endswith("-bin") and not (value.isascii() and value.isprintable()):
            raise BenchError(f"metadata {key}: give printable ASCII, or end the key with -bin")
    return tuple(headers.items())


def as_http_headers(pairs: Metadata) -> Metadata:
    """Validate metadata as the headers of HTTP/1.1. Raises BenchError."""
    for key, value in pairs:
        if not HTTP_HEADER.fullmatch(key):
            raise BenchError(
                "metadata: write a header as 'Name: value', such as 'Accept: application/json', "
                "and leave content-length and transfer-encoding to the run"
            )
        if not value.replace("\t", " ").isprintable():
            raise BenchError(f"metadata {key}: give printable text in one line")
    return pairs


def _value_as_text(key: str, value: object) -> str:
    if isinstance(value, bytes):
        return value.decode(errors="surrogateescape")
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise BenchError(f"--metadata {key}: give text or a number")
    return str(value)
