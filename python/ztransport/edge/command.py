"""Entry point for running `ztransport edge` from a Python program."""

from __future__ import annotations

from typing import TYPE_CHECKING

from ztransport import serving

if TYPE_CHECKING:
    from collections.abc import Sequence

__all__ = ["main"]


def main(arguments: Sequence[str] | None = None) -> None:
    """Run an edge until it is stopped."""
    serving.run_command("edge", arguments)
