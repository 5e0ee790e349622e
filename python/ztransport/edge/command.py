"""Entry point for running `ztransport edge` from a Python program."""

from __future__ import annotations

from collections.abc import Sequence

from ztransport import serving

__all__ = ["main"]


def main(arguments: Sequence[str] | None = None) -> None:
    """Run an edge until it is stopped."""
    serving.run_command("edge", arguments)
