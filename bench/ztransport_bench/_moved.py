"""Released import paths of modules that live in a subpackage. Each loads on first use."""

from __future__ import annotations

import importlib
import sys
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "belief": "analysis.coverage",
    "blocks": "run.blocks",
    "bootstrap": "analysis.bootstrap",
    "choices": "plan.options",
    "columns": "analysis.columns",
    "doctor": "host.doctor",
    "driving": "run.driver",
    "environment": "host.environment",
    "fairness": "plan.tls_settings",
    "figures": "report.figures",
    "generator": "host.generator",
    "handshake": "run.tap.handshake",
    "histograms": "analysis.histograms",
    "interface": "host.interface",
    "judging": "analysis.validity",
    "keeper": "host.reaper",
    "listing": "plan.listing",
    "machine": "host.machine",
    "overheard": "run.tap.capture",
    "page": "report.page",
    "placement": "host.placement",
    "processes": "host.processes",
    "readings": "host.cpu",
    "record": "analysis.record",
    "runner": "run.runner",
    "session": "run.session",
    "stack": "run.stack",
    "statistics": "analysis.statistics",
    "variants": "plan.variants",
    "verdict": "report.verdict",
    "windows": "run.windows",
    "wiretap": "run.tap.wiretap",
    "workloads": "plan.workloads",
}


class Aliases(Loader):
    """An import finder that gives the same module object under its released name."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        """Claim the released names."""
        package, _dot, module = name.rpartition(".")
        return ModuleSpec(name, self) if package == __package__ and module in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder with the real module."""
        target = MOVED[module.__name__.rpartition(".")[2]]
        sys.modules[module.__name__] = importlib.import_module(f"{__package__}.{target}")
