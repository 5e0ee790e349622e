"""Finds what a notebook or test has set in the user's modules, which the servers import afresh.

As a program, this loads the user's code like a server, and prints hashes of its modules' globals.
"""

from __future__ import annotations

import hashlib
import pickle
import sys
from collections.abc import Collection, Iterable
from contextlib import closing, suppress
from datetime import date, timedelta
from enum import Enum
from itertools import islice
from numbers import Number
from pathlib import Path, PurePath
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, cast

from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.processes import Role, python_command, scratch_folder
from ztransport_bench.plan.handler import Handler
from ztransport_bench.servers import start_up, user_code

DEPTH_MAX = 3
"""Values are compared this deep."""
ITEMS_MAX = 100
"""Containers are compared by their length and this many keys and items."""
NAMES_SHOWN = 8
SIMPLE = (str, bytes, Number, PurePath, Enum, date, timedelta, type(None))

Hashes = dict[str, dict[str, str]]
"""For each module's file, a hash of each global. The values themselves may be secret."""


def warning(handlers: Iterable[Handler]) -> str | None:
    """Name the values of this process that the user's code will not see; None if there are none."""
    lost = set[str]()
    for handler in handlers:
        lost.update(_lost_globals(handler))
    if not lost:
        return None
    listed = ", ".join(sorted(lost)[:NAMES_SHOWN])
    if len(lost) > NAMES_SHOWN:
        listed += f" and {len(lost) - NAMES_SHOWN} more"
    return (
        f"warning: your modules are imported afresh, so the run will not see what this process has "
        f"in {listed}: set that in the module or in a servicer, or pass it with functools.partial"
    )


def _lost_globals(handler: Handler) -> list[str]:
    """Name the globals whose value in this process differs from that after a fresh import."""
    modules = _user_modules(handler)
    # The command line has not imported the user's code, so it need not pay for another import.
    is_loaded_here = handler.pickled or handler.module in sys.modules
    if not (modules and is_loaded_here):
        return []
    fresh = _imported(handler)
    here = _hash_globals({file: module for file, module in modules.items() if file in fresh})
    changed = []
    for file, hashes in here.items():
        for name, value_hash in hashes.items():
            if value_hash != fresh[file].get(name):
                changed.append((file, name))
    if not changed:
        return []
    # A value such as `time.time()` differs in every import, so it is no setting.
    fresh_again = _imported(handler)
    lost = []
    for file, name in changed:
        if file in fresh_again and fresh[file].get(name) == fresh_again[file].get(name):
            lost.append(f"{modules[file].__name__}.{name}")
    return lost


def _imported(handler: Handler) -> Hashes:
    """Hash the globals of a new process; empty if it fails, which the trial then explains."""
    with suppress(BenchError, OSError), scratch_folder("import") as folder:
        job = folder / "job"
        job.write_bytes(pickle.dumps(handler))
        command = python_command(__name__, str(job))
        with closing(Role(handler.title, command, folder / "log")) as program:
            return dict(program.answer(start_up.START_S_MAX))
    return {}


def _user_modules(handler: Handler) -> dict[str, ModuleType]:
    """Return the user's imported modules by file. Those of a cell or script are sent by value."""
    modules = {}
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(file, str) and name not in ("__main__", "__mp_main__"):
            path = Path(file).resolve()
            if user_code.is_own(handler.module, name, path):
                modules[str(path)] = module
    return modules


def _hash_globals(modules: dict[str, ModuleType]) -> Hashes:
    module_names = {module.__name__ for module in modules.values()}
    hashes: Hashes = {}
    for file, module in modules.items():
        hashes[file] = {}
        for name, value in _attributes(module).items():
            outline = ascii(_outline(value, module_names, DEPTH_MAX))
            hashes[file][name] = hashlib.sha256(outline.encode()).hexdigest()
    return hashes


def _attributes(owner: object) -> dict[str, object]:
    """Leave out what Python adds, such as a package's submodules."""
    return {
        name: value
        for name, value in list(getattr(owner, "__dict__", {}).items())
        if not (str(name).startswith("__") or issubclass(type(value), ModuleType))
    }


def _outline(value: object, module_names: set[str], depth: int) -> object:
    """Reduce a value to what is the same in every process. A library's object is only its type.

    `module_names` are the user's modules. This uses `type`, because `isinstance` would evaluate a
    lazy proxy.
    """
    kind = type(value)
    if issubclass(kind, SIMPLE):
        return ascii(value)
    if kind is FunctionType:
        return getattr(value, "__qualname__", None)
    items = _contents(value, module_names)
    if items is None or depth == 0:
        return kind.__qualname__
    outlines = [_outline(item, module_names, depth - 1) for item in islice(items, ITEMS_MAX)]
    return len(items), outlines


def _contents(value: Any, module_names: set[str]) -> Collection[object] | None:
    """Return what a container or one of the user's objects holds; None for any other value."""
    kind = type(value)
    if issubclass(kind, list | tuple):
        return cast("Collection[object]", value)
    if issubclass(kind, set | frozenset):  # Their order differs between processes.
        return sorted(ascii(item) if issubclass(type(item), SIMPLE) else "" for item in value)
    if issubclass(kind, dict):
        keys_and_values = []
        for key, entry in dict.items(value):
            keys_and_values += [key, entry]
        return keys_and_values
    defining_class = value if issubclass(kind, type) else kind
    if kind is SimpleNamespace or defining_class.__module__ in module_names:
        return _contents(_attributes(value), module_names)
    return None


def main() -> None:
    """Load the pickled `Handler` that the argument names, and print the hashes."""
    reply = user_code.answering()
    handler: Handler = pickle.loads(Path(sys.argv[1]).read_bytes())
    handler.load()
    reply(_hash_globals(_user_modules(handler)))


if __name__ == "__main__":
    main()
