"""Reads and writes the single-file JSON records of the comparisons with other systems."""

from __future__ import annotations

import json
import shlex
import sys
import sysconfig
import time
from pathlib import Path
from typing import Any

from ztransport_bench.host import cpu, environment, sudo
from ztransport_bench.host.placement import placement

SCHEMA_VERSION = 1
KEPT = Path("bench/records")
"""The folder of the committed benchmark results that the documentation quotes."""

Record = dict[str, Any]


def timestamp() -> str:
    """The current time in UTC, as ISO 8601 to the second."""
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


class StealMeter:
    """Measures the steal time of a comparison's two cores, from the meter's creation on."""

    def __init__(self) -> None:
        self._cores = {placement()[role] for role in ("generator", "broker")}
        self._began = cpu.read({}, self._cores)

    def share(self) -> float:
        """Return the stolen fraction of the time so far."""
        return round(cpu.spent(self._began, cpu.read({}, self._cores)).steal_share, 4)


def create(
    kind: str,
    command: list[str],
    seed: int,
    body: dict[str, object],
    steal: StealMeter | None = None,
) -> Record:
    """Build a single-file record: `body` plus the command, seed, time and environment."""
    return {
        "schema_version": SCHEMA_VERSION,
        "kind": kind,
        "command": shlex.join(command),
        "seed": seed,
        "finished_at": timestamp(),
        "environment": environment.collect() | {"python_build": _python_build()},
        "steal_share": None if steal is None else steal.share(),
        **body,
    }


def _python_build() -> str:
    """Say how the interpreter was built, since profile-guided optimisation changes the ratios."""
    if "--enable-optimizations" in (sysconfig.get_config_var("CONFIG_ARGS") or ""):
        return "built with `--enable-optimizations`"
    # Debian optimises its build without that flag, so a missing flag says nothing about it.
    if sys.base_prefix == "/usr":
        return "the system's build"
    return "built without `--enable-optimizations`"


def write(path: Path, record: Record) -> None:
    """Write a record as indented JSON, creating its folder if needed. Raises OSError."""
    with sudo.created_for_user(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(json.dumps(record, indent=1) + "\n", encoding="utf-8")


def newest(kind: str) -> Path:
    """Return the newest result file of a kind in bench/records; exit with advice if none exists."""
    kept = sorted(KEPT.glob(f"{kind}-[0-9]*.json"))
    if not kept:
        raise SystemExit(f"there is no {kind}-[0-9]*.json in {KEPT}: run with --run first")
    return kept[-1]


def read(path: Path) -> Record:
    """Read a record. Raises OSError, or ValueError when the file is no record of this version."""
    loaded = json.loads(path.read_text(encoding="utf-8"))
    if not isinstance(loaded, dict) or loaded.get("schema_version") != SCHEMA_VERSION:
        raise ValueError(f"{path} is not a record of schema version {SCHEMA_VERSION}")
    return loaded


def read_kind(path: Path, kind: str) -> Record:
    """Read a record that a command names; exit with advice if it is not one of this kind."""
    remedy = "--record shows an existing record, and --run measures a new one"
    try:
        record = read(path)
    except OSError as error:
        raise SystemExit(f"{path}: {error.strerror}; {remedy}") from None
    except ValueError:
        record = {}
    if record.get("kind") != kind:
        raise SystemExit(f"{path} is not a {kind} record; {remedy}")
    return record
