"""The loader of names that are imported on first use. Imports dominate a short program's time."""

import importlib
from collections.abc import Mapping
from typing import Any


def load(namespace: dict[str, Any], homes: Mapping[str, str], name: str) -> object:
    """Import ``name`` into ``namespace``, the globals of the module whose ``__getattr__`` calls.

    ``homes`` has the module that defines each lazy name. A name whose home is ``ztransport.NAME``
    stands for that module.
    """
    if name not in homes:
        raise AttributeError(f"module {namespace['__name__']!r} has no attribute {name!r}")
    module = importlib.import_module(homes[name])
    namespace[name] = module if homes[name] == f"ztransport.{name}" else getattr(module, name)
    return namespace[name]
