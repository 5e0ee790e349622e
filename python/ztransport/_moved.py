"""Released import paths of modules that live in a subpackage."""

from __future__ import annotations

import importlib
import sys
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType

MOVED = {
    "ztransport.audit_commands": "ztransport.cli.audit",
    "ztransport.broker_info": "ztransport.cluster._broker_info",
    "ztransport.members": "ztransport.cli.members",
    "ztransport.membership": "ztransport.cluster._base",
    "ztransport.signed_log": "ztransport.edge.signed_log",
    "ztransport.tls_check": "ztransport.cli.tls_check",
    "ztransport.tls_commands": "ztransport.cli.tls",
    "ztransport.zeebe_cluster": "ztransport.cluster._zeebe",
}


class Aliases(Loader):
    """An import finder that gives the same module object under its released name."""

    def find_spec(self, name: str, *_: object) -> ModuleSpec | None:
        """Claim the released names."""
        return ModuleSpec(name, self) if name in MOVED else None

    def exec_module(self, module: ModuleType) -> None:
        """Replace the placeholder with the real module."""
        sys.modules[module.__name__] = importlib.import_module(MOVED[module.__name__])


def install() -> None:
    """Make the released paths importable. Each loads on first use."""
    sys.meta_path.append(Aliases())
    package = vars(sys.modules["ztransport"])
    # What is loaded already is an attribute of the package too. `setdefault` keeps the function
    # `broker_info`, which a later import of the module with that name would replace.
    for old, new in MOVED.items():
        if new in sys.modules:
            sys.modules[old] = sys.modules[new]
            package.setdefault(old.rpartition(".")[2], sys.modules[new])
