"""The user's handler, in a form that can travel to the process that runs it."""

from __future__ import annotations

import hashlib
import importlib
import pickle
import sys
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import reduce
from importlib.machinery import PathFinder
from pathlib import Path
from typing import Any

from ztransport_bench.host.processes import BenchError

__all__ = ["LOOPS", "Handler", "named", "of_function"]

LOOPS = ("trio", "asyncio", "uvloop")


@dataclass(frozen=True, slots=True)
class Handler:
    """A function by its name, MODULE:FUNCTION, or pickled.

    `paths` are searched for modules. `source` is the module if it is one file, for hosts that lack
    it. `loop` is the event loop; None until one was found that can run it.
    """

    name: str
    paths: tuple[str, ...]
    source: bytes | None = field(default=None, repr=False)
    pickled: bytes | None = field(default=None, repr=False)
    loop: str | None = None

    @property
    def module(self) -> str:
        """The name of its module."""
        return self.name.partition(":")[0]

    @property
    def digest(self) -> str:
        """A hash of its code, as far as that is known."""
        return hashlib.sha256(self.source or self.pickled or b"").hexdigest()

    def load(self) -> Callable[..., Any]:
        """Import it. Raises BenchError if there is no such function, and what its module raises."""
        sys.path[:0] = self.paths
        found = pickle.loads(self.pickled) if self.pickled else self._imported()
        if not callable(found) or isinstance(found, type):
            raise BenchError(f"--handler {self.name} is not a function: name one")
        function: Callable[..., Any] = found
        return function

    def _imported(self) -> object:
        try:
            module = importlib.import_module(self.module)
        except ModuleNotFoundError as error:
            raise BenchError(
                f"--handler {self.name}: there is no module {error.name}: run in its directory, "
                "or install it"
            ) from None
        function = self.name.partition(":")[2]
        try:
            return reduce(getattr, function.split("."), module)
        except AttributeError:
            text = f"--handler {self.name}: {self.module} has no {function}: check the name"
            raise BenchError(text) from None


def named(text: str, directory: Path, loop: str | None) -> Handler:
    """The handler MODULE:FUNCTION or FILE.py:FUNCTION, as seen from a directory."""
    module, _, function = text.strip().rpartition(":")
    if not module or not function or (module[0] == "." and not module.endswith(".py")):
        raise BenchError(f"--handler {text}: write MODULE:FUNCTION, such as my_module:handle")
    if module.endswith(".py"):
        file = directory / Path(module).expanduser()
        if not file.is_file():
            raise BenchError(f"--handler {text}: there is no file {file}: check the path")
        directory, module = file.parent, file.stem
    paths = (str(directory.resolve()),)
    return Handler(f"{module}:{function}", paths, _source(directory / f"{module}.py"), loop=loop)


def of_function(function: Callable[..., Any], loop: str | None) -> Handler:
    """A function of this program, of a notebook or of a test. Raises BenchError."""
    import cloudpickle

    module = sys.modules.get(getattr(function, "__module__", ""))
    where = module.__name__ if module else "function"
    name = f"{where}:{getattr(function, '__qualname__', type(function).__name__)}"
    file = getattr(module, "__file__", None)
    # pytest can import a test module from a place that no other process would search.
    is_hidden = file is not None and PathFinder.find_spec(where.partition(".")[0]) is None
    if is_hidden:
        cloudpickle.register_pickle_by_value(module)
    try:
        pickled = cloudpickle.dumps(function)
    except (pickle.PicklingError, TypeError) as error:
        text = f'handler {name} cannot be sent to the server ({error}): give "MODULE:FUNCTION"'
        raise BenchError(text) from None
    finally:
        if is_hidden:
            cloudpickle.unregister_pickle_by_value(module)
    paths = tuple(str(Path(one).resolve()) for one in sys.path)
    source = _source(Path(file)) if file and Path(file).name == f"{where}.py" else None
    return Handler(name, paths, source, pickled, loop)


def _source(file: Path) -> bytes | None:
    try:
        return file.read_bytes()
    except OSError:
        return None
