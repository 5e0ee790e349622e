"""Makes untrusted text, such as peers' names and certificates, safe to print on a terminal."""

from __future__ import annotations

__all__ = ["printable"]


def printable(text: str) -> str:
    """Return text as one line that cannot control a terminal: other characters become dots."""
    return "".join(letter if letter.isprintable() else "·" for letter in text)
