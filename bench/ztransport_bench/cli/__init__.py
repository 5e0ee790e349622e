"""The `ztransport bench` commands."""

from ztransport_bench.cli.commands import main

__all__ = ["main"]
