"""Makes untrusted text, such as peers' names and certificates, safe to print on a terminal."""

from __future__ import annotations

__all__ = ["escaped", "printable"]


def printable(text: str) -> str:
    """Return text as one line that cannot control a terminal: other characters become dots."""
    return "".join(letter if letter.isprintable() else "·" for letter in text)


def escaped(content: bytes) -> str:
    """Return bytes as one line that cannot control a terminal, with Python's escapes."""
    text = content.replace(b"\\", b"\\\\").decode(errors="backslashreplace")
    if text.isprintable():
        return text
    return "".join(letter if letter.isprintable() else ascii(letter)[1:-1] for letter in text)
