"""`python -m tests.rolling_updates`: change a cluster under load, print a table, keep a record."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Callable, Sequence
from dataclasses import asdict
from pathlib import Path

from tests.rolling_updates.deployment import deployment
from tests.rolling_updates.findings import Finding
from tests.rolling_updates.revocation import revocation
from tests.rolling_updates.rollout import rollout
from tests.rolling_updates.rotation import rotation
from tests.support.findings import table
from ztransport_bench.analysis import record
from ztransport_bench.host.processes import Progress

Experiment = Callable[[Callable[[str], None], Path], list[Finding]]
EXPERIMENTS: dict[str, Experiment] = {
    "rotation": rotation,
    "revocation": revocation,
    "rollout": rollout,
    "deployment": deployment,
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the experiments asked for; 1 when one did not come to what it must."""
    parser = argparse.ArgumentParser("python -m tests.rolling_updates", description=__doc__)
    parser.add_argument("experiments", nargs="*", metavar="NAME", help=", ".join(EXPERIMENTS))
    parser.add_argument("--record", type=Path, help="JSON file; default: in bench/records")
    asked = parser.parse_args(arguments)
    if unknown := set(asked.experiments) - set(EXPERIMENTS):
        parser.error(f"there is no {', '.join(sorted(unknown))}: {', '.join(EXPERIMENTS)}")
    with Progress() as tell:
        found = {name: _run(name, tell) for name in asked.experiments or EXPERIMENTS}
    sys.stdout.write(f"{table(found)}\n")
    path = asked.record or record.kept_today("rolling")
    body: dict[str, object] = {
        "findings": {name: [asdict(one) for one in own] for name, own in found.items()}
    }
    command = ["python", "-m", "tests.rolling_updates", *asked.experiments]
    record.write(path, record.create("rolling", command, 0, body))
    return 0 if all(one.met for own in found.values() for one in own) else 1


def _run(name: str, tell: Progress) -> list[Finding]:
    with tempfile.TemporaryDirectory(prefix="ztransport-rolling-") as folder:
        return EXPERIMENTS[name](tell, Path(folder))


if __name__ == "__main__":
    sys.exit(main())
