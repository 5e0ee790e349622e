"""Finds what a notebook or test has set in the user's modules, which the servers import afresh.

As a program, this loads the user's code like a server, and prints hashes of its modules' globals.
"""

from __future__ import annotations

import hashlib
import pickle
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, suppress
from datetime import date, timedelta
from enum import Enum
from itertools import islice
from numbers import Number
from pathlib import Path, PurePath
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, cast

from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.processes import Role, scratch_folder
from ztransport_bench.plan.handler import Handler
from ztransport_bench.run import start_up, user_code

DEPTH_MAX, ITEMS_MAX = 3, 100
"""Values are compared this deep, and containers by their length and this many keys and items."""
NAMES_SHOWN = 8
SIMPLE = (str, bytes, Number, PurePath, Enum, date, timedelta, type(None))

Hashes = dict[str, dict[str, str]]
"""For each module's file, a hash of each global. The values themselves may be secret."""


def warning(handlers: Iterable[Handler]) -> str | None:
    """Name the values of this process that the user's code will not see; None if there are none."""
    if not (names := sorted({name for handler in handlers for name in _lost(handler)})):
        return None
    more = len(names) - NAMES_SHOWN
    listed = ", ".join(names[:NAMES_SHOWN]) + (f" and {more} more" if more > 0 else "")
    return (
        f"warning: your modules are imported afresh, so the run will not see what this process has "
        f"in {listed}: set that in the module or in a servicer, or pass it with functools.partial"
    )


def _lost(handler: Handler) -> list[str]:
    modules = _own_modules(handler)
    # The command line has not imported the user's code, so it need not pay for another import.
    if not (modules and (handler.pickled or handler.module in sys.modules)):
        return []
    fresh = _imported(handler)
    here = _hashes({file: module for file, module in modules.items() if file in fresh})
    changed = [(file, name) for file in here for name in _differing(here[file], fresh[file])]
    # A value such as `time.time()` differs in every import, so it is no setting.
    again = _imported(handler) if changed else {}
    return [
        f"{modules[file].__name__}.{name}"
        for file, name in changed
        if file in again and fresh[file].get(name) == again[file].get(name)
    ]


def _differing(own: dict[str, str], other: dict[str, str]) -> Iterator[str]:
    return (name for name in own if own[name] != other.get(name))


def _imported(handler: Handler) -> Hashes:
    """Hash the globals of a new process; empty if it fails, which the trial then explains."""
    with suppress(BenchError, OSError), scratch_folder("import") as folder:
        (job := folder / "job").write_bytes(pickle.dumps(handler))
        command = [sys.executable, "-m", __name__, str(job)]
        with closing(Role(handler.title, command, folder / "log")) as program:
            return dict(program.answer(start_up.START_S_MAX))
    return {}


def _own_modules(handler: Handler) -> dict[str, ModuleType]:
    """Return the user's imported modules by file. Those of a cell or script are sent by value."""
    modules = {}
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(file, str) and name not in ("__main__", "__mp_main__"):
            path = Path(file).resolve()
            if user_code.is_own(handler.module, name, path):
                modules[str(path)] = module
    return modules


def _hashes(modules: dict[str, ModuleType]) -> Hashes:
    own = {module.__name__ for module in modules.values()}
    return {
        file: {
            name: hashlib.sha256(ascii(_outline(value, own, DEPTH_MAX)).encode()).hexdigest()
            for name, value in _attributes(module).items()
        }
        for file, module in modules.items()
    }


def _attributes(owner: object) -> dict[str, object]:
    """Leave out what Python adds, such as a package's submodules."""
    return {
        name: value
        for name, value in list(getattr(owner, "__dict__", {}).items())
        if not (str(name).startswith("__") or issubclass(type(value), ModuleType))
    }


def _outline(value: object, own: set[str], depth: int) -> object:
    """Reduce a value to what is the same in every process. A library's object is only its type.

    Only `type` is asked, because `isinstance` would wake a lazy proxy.
    """
    kind = type(value)
    if issubclass(kind, SIMPLE):
        return ascii(value)
    if kind is FunctionType:
        return getattr(value, "__qualname__", None)
    if (items := _items(value, own)) is None or not depth:
        return kind.__qualname__
    return len(items), [_outline(item, own, depth - 1) for item in islice(items, ITEMS_MAX)]


def _items(value: Any, own: set[str]) -> Collection[object] | None:
    kind = type(value)
    if issubclass(kind, list | tuple):
        return cast("Collection[object]", value)
    if issubclass(kind, set | frozenset):  # Their order differs between processes.
        return sorted(ascii(item) if issubclass(type(item), SIMPLE) else "" for item in value)
    if issubclass(kind, dict):
        return [part for item in dict.items(value) for part in item]
    if kind is SimpleNamespace or (value if issubclass(kind, type) else kind).__module__ in own:
        return _items(_attributes(value), own)
    return None


def main() -> None:
    """Load the pickled `Handler` that the argument names, and print the hashes."""
    reply = user_code.answering()
    handler: Handler = pickle.loads(Path(sys.argv[1]).read_bytes())
    handler.load()
    reply(_hashes(_own_modules(handler)))


if __name__ == "__main__":
    main()
