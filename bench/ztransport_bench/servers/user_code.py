"""Helpers for a process that runs the user's code: replies, error reports and a code hash."""

from __future__ import annotations

import hashlib
import inspect
import json
import os
import sys
import traceback
from collections.abc import Callable, Iterator
from pathlib import Path

import ztransport
from ztransport_bench.host import opened_files
from ztransport_bench.plan.checkout import INSTALLED, is_installed
from ztransport_bench.plan.handler import RENAMED

__all__ = ["answering", "described", "digest", "of_servicer"]

_BENCH_FOLDER = str(Path(__file__).parents[1])
OWN_FRAMES = (
    _BENCH_FOLDER,
    "<frozen importlib",
    str(Path(inspect.__file__).with_name("importlib")),
)
"""The beginnings of the file names of frames that the user is not shown."""
OWN_PACKAGES = {"__main__", "ztransport", "ztransport_bench", *sys.stdlib_module_names}
_OUR_FOLDERS = (Path(ztransport.__file__).resolve().parent, Path(__file__).resolve().parents[1])


def answering() -> Callable[[object], None]:
    """Return a function that sends JSON to the parent process; discard other standard output."""
    replies = os.fdopen(os.dup(sys.stdout.fileno()), "w")
    os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
    # A forked worker must not keep the pipe open, because the parent process waits for its end.
    os.register_at_fork(after_in_child=lambda: os.dup2(1, replies.fileno(), inheritable=False))

    def reply(value: object) -> None:
        replies.write(f"{json.dumps(value)}\n")
        replies.flush()

    return reply


def described(error: BaseException) -> str:
    """An exception in one line, and then its traceback without our own frames."""
    report = traceback.TracebackException.from_exception(error)
    # The event loop's frames come before our last one, so the user's begin after it.
    our_last = 0
    for index, frame in enumerate(report.stack):
        if frame.filename.startswith(_BENCH_FOLDER):
            our_last = index
    frames = report.stack[our_last:]
    report.stack[:] = [frame for frame in frames if not frame.filename.startswith(OWN_FRAMES)]
    cause = f"{type(error).__name__}: {error}".splitlines()[0]
    trace = ""
    if report.stack or isinstance(error, SyntaxError):
        trace = "".join(report.format())
    if cause in ("KeyError: 'BENCH_BROKER'", "KeyError: 'BENCH_PEERS'"):
        trace += "Give --pattern cluster and --brokers, which sets that variable."
    return f"{cause}\n{trace}"


def of_servicer(error: BaseException, *, has_peers: bool = False) -> str:
    """Describe the error of a servicer's start-up or of its task, with the usual remedy."""
    variables = "BENCH_VARIANT and BENCH_BROKER" if has_peers else "BENCH_VARIANT"
    remedy = (
        "If it fails only here: a run starts it once as a test, and several times for each "
        f"variant, even with one block. So put {variables} in the names of its files, and expect "
        "those of an earlier start."
    )
    if has_peers and isinstance(error, ztransport.Error):
        remedy = (
            "The brokers start together, in any order: connect with wait=60, and register the "
            "handlers that peers call before the first await."
        )
    return f"{described(error).rstrip()}\n{remedy}"


def digest() -> str:
    """A hash of the code that this process has imported, apart from Python's and ours.

    An installed module is hashed by its file's size and modification time. For any other module,
    all source files in the folder that it was imported from are hashed, because a function may
    import them only later.
    """
    entries = set[str]()
    roots = set[Path]()
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if name.partition(".")[0] in OWN_PACKAGES or not isinstance(file, str):
            continue
        path = Path(file)
        if INSTALLED & {*path.parts} or path.suffix != ".py":
            entries.add(f"{name} {_stamp(path)}")
        elif path.parent != Path(os.__file__).parent:
            # The import root is one folder up for each package that the file is in.
            depth = name.count(".")
            if path.stem == "__init__":
                depth += 1
            if depth < len(path.parents):
                roots.add(path.parents[depth])
    for root in roots:
        for source in _sources(root):
            entries.add(f"{source.relative_to(root)} {_content_hash(source)}")
    return hashlib.sha256(ascii(sorted(entries)).encode()).hexdigest()


def is_own(handler_module: str, module: str, file: Path) -> bool:
    """Whether a module is the user's: in the handler's package, or not installed."""
    if any(map(file.is_relative_to, _OUR_FOLDERS)):
        return False
    return module.partition(".")[0] == handler_module.partition(".")[0] or not is_installed(file)


def facts(*, with_modules: bool) -> dict[str, object]:
    """Return the fields of a `Handler` that say what code this process runs."""
    inputs = opened_files.inputs()  # before hashing opens more
    modules = dict(_modules()) if with_modules else {}
    for name in [name for name in modules if RENAMED in name]:
        modules[name.replace(RENAMED, "", 1)] = modules.pop(name)
    return {"code": digest(), "modules": modules, "inputs": inputs}


def _modules() -> Iterator[tuple[str, tuple[str, object]]]:
    """Yield each imported module with its file and hash, except Python's and the benchmark's."""
    python = Path(os.__file__).parent.resolve()
    for name, module in list(sys.modules.items()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if not isinstance(file, str) or file.startswith(_BENCH_FOLDER):
            continue
        path = Path(file).resolve()
        # Debian's Python links `sitecustomize.py` to a file in /etc, so the link's folder counts.
        folder = Path(file).parent.resolve()
        if not _is_standard_library(path, python) and not _is_standard_library(folder, python):
            yield name, (str(path), _content_hash(path))


def _is_standard_library(path: Path, python: Path) -> bool:
    """Whether a path is in Python's own folder, but not among the packages installed there."""
    return path.is_relative_to(python) and not INSTALLED & set(path.parts)


def _sources(folder: Path) -> Iterator[Path]:
    """The source files of a folder, and of the subfolders that have any and could be imported."""
    yield from folder.glob("*.py")
    for subfolder in folder.glob("*/"):
        is_importable = subfolder.name.isidentifier() and not subfolder.is_symlink()
        if is_importable and any(subfolder.glob("*.py")):
            yield from _sources(subfolder)


def _stamp(path: Path) -> object:
    try:
        return path.stat().st_size, path.stat().st_mtime_ns
    except OSError:  # the module was imported from an archive
        return None


def _content_hash(path: Path) -> object:
    try:
        return hashlib.sha256(path.read_bytes()).hexdigest()
    except OSError:  # a dangling symlink, such as an editor's lock file
        return None
