"""Reads text files with limits on size and depth, tolerating byte order marks and CRLF.

Every function raises `ConfigurationError` that names the file and never quotes a value in it.
"""

from __future__ import annotations

import io
import os
import re
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from ztransport._errors import ConfigurationError, redacted

if TYPE_CHECKING:
    import json
    from collections.abc import Callable, Iterable

AnyPath: TypeAlias = "str | os.PathLike[str]"

SETTINGS_BYTES_MAX: Final = 1 << 20
"""The default size limit of a file."""

TABLE_BYTES_MAX: Final = 16 << 20
"""Size limit of files that grow with an installation: users and access rules."""

DEPTH_MAX: Final = 64
"""The maximum nesting depth in TOML and YAML."""

_HEX_KEY: Final = re.compile(r"[0-9a-fA-F]{64}")
_DEEP_KEY: Final = re.compile(
    rf"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){{{DEPTH_MAX}}}"""
)


def check_path(name: str, path: object) -> None:
    """Refuse a path that is empty, or that is a key itself: errors and logs quote paths."""
    if not isinstance(path, str | os.PathLike):
        raise ConfigurationError(f"{name} must be the path of a file, not {type(path).__name__}")
    text = os.fspath(path)
    if not text.strip():
        raise ConfigurationError(f"{name} is empty: give a path")
    is_content = "\n" in text or "\0" in text or redacted(text) != text or _HEX_KEY.fullmatch(text)
    # Unlike `Path.exists`, `lexists` does not raise for a name that is too long.
    if is_content and not os.path.lexists(text):
        raise ConfigurationError(
            f"{name} holds a key or a line break (not shown): give the path of a file"
        )


def read_bytes(path: AnyPath, remedy: str, bytes_max: int = SETTINGS_BYTES_MAX) -> bytes:
    """Read the raw bytes of a file or a pipe. ``remedy`` is appended to any error message."""
    check_path("the file name", path)
    try:
        # Opening a named pipe without a writer would block for ever.
        with open(path, "rb", opener=lambda at, flags: os.open(at, flags | os.O_NONBLOCK)) as file:
            os.set_blocking(file.fileno(), True)
            content = file.read(bytes_max + 1)
    except OSError as error:
        raise ConfigurationError(f"{path}: {error.strerror}; {remedy}") from None
    if len(content) > bytes_max:
        raise ConfigurationError(f"{path}: is larger than {bytes_max} bytes; {remedy}")
    return content


def as_text(content: bytes, errors: str = "strict") -> str:
    """Decode UTF-8, or what a byte order mark names. Raises `UnicodeDecodeError`."""
    import webencodings  # type: ignore[import-untyped]

    text: str = webencodings.decode(content, "utf-8", errors)[0]
    return text


def _checked_text(path: AnyPath, content: bytes, errors: str) -> str:
    try:
        return as_text(content, errors)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding, "replace").count("\n") + 1
    # This is outside the `except`, because the decoder's error holds the content, perhaps a secret.
    raise ConfigurationError(f"{path}:{line}: is not UTF-8; save it as UTF-8")


def decode(path: AnyPath, content: bytes) -> str:
    """Return text without byte order marks and trailing spaces, and with LF as its line ending."""
    lines = io.StringIO(_checked_text(path, content, "strict"), newline=None)
    # Concatenated files can have byte order marks in the middle, too.
    return "".join(line.removeprefix("\ufeff").rstrip() + "\n" for line in lines)


def read_secret(path: AnyPath, remedy: str) -> bytes:
    """Read a password or a key as UTF-8. Bytes that are no text stay as they are."""
    text = _checked_text(path, read_bytes(path, remedy), "surrogateescape")
    return text.encode(errors="surrogateescape")


def read_text(path: AnyPath, remedy: str, bytes_max: int = SETTINGS_BYTES_MAX) -> str:
    """Read a file and `decode` it."""
    return decode(path, read_bytes(path, remedy, bytes_max))


def is_comment(line: str) -> bool:
    """Whether a line is blank or starts with ``#``."""
    return line.lstrip()[:1] in ("", "#")


def value_of(text: str) -> str:
    """Return the single value in a text, such as a key, without comments or extra whitespace."""
    return " ".join(re.sub(r"(?<!\S)#.*", "", text).split())


def parse_json(place: AnyPath, content: bytes, remedy: str) -> dict[str, Any]:
    """Parse a JSON object. ``place`` names the content in errors."""
    import json  # Every node needs this module, and few need a parser.

    text = decode(place, content)
    try:
        document = json.loads(text)
    except json.JSONDecodeError as error:
        cause = _json_mistake(error) if text.strip() else "it is empty"
        raise ConfigurationError(f"{place} is not valid JSON ({cause}); {remedy}") from None
    except RecursionError:
        raise too_deep(place) from None
    except ValueError:  # `int` refuses a number with thousands of digits
        raise ConfigurationError(f"{place} has a number that is too long; {remedy}") from None
    if not isinstance(document, dict):
        raise ConfigurationError(f"{place} is JSON, but not an object in {{ }}; {remedy}")
    return document


def _json_mistake(error: json.JSONDecodeError) -> str:
    before, rest = error.doc[: error.pos].rstrip(), error.doc[error.pos :]
    cause = error.msg
    if rest.startswith(("#", "//", "/*")):
        cause = "JSON has no comments"
    elif rest.startswith("```"):
        cause = "remove the Markdown fence"
    elif before.endswith(",") and rest.startswith(("]", "}")):
        cause = "remove the trailing comma"
    return f"line {error.lineno}, column {error.colno}: {cause}"


def read_toml(
    path: AnyPath,
    remedy: str,
    bytes_max: int = SETTINGS_BYTES_MAX,
    parse_float: Callable[[str], Any] = float,
) -> dict[str, Any]:
    """Read a TOML file."""
    import tomllib

    text = read_text(path, remedy, bytes_max)
    # Refuse deeply dotted keys before parsing: tomllib needs quadratic time and memory for them.
    if _DEEP_KEY.search(text):
        raise too_deep(path)
    try:
        document = tomllib.loads(text, parse_float=parse_float)
    except RecursionError:
        raise too_deep(path) from None
    except ValueError as error:
        raise ConfigurationError(
            f"{path} is not valid TOML: {error}{_toml_remedy(text, error)}"
        ) from None
    level: list[object] = [document]
    for _ in range(DEPTH_MAX + 1):
        level = [child for value in level for child in _children(value)]
    if level:
        raise too_deep(path)
    return document


def _toml_remedy(text: str, error: ValueError) -> str:
    """Name what a copy from a web page or a chat has left at the position of an error."""
    if position := re.search(r"at line (\d+), column (\d+)\)$", str(error)):
        rest = text.split("\n")[int(position[1]) - 1][int(position[2]) - 1 :]
        if rest.startswith("```"):
            return "; remove the Markdown fence"
        if rest.startswith("\N{NO-BREAK SPACE}"):
            return "; replace the no-break space with a plain one"
    return ""


def _children(value: object) -> Iterable[object]:
    return value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()


def too_deep(path: AnyPath) -> ConfigurationError:
    """Return the error for a file with more than `DEPTH_MAX` levels."""
    return ConfigurationError(f"{path}: is nested deeper than {DEPTH_MAX} levels; flatten it")
