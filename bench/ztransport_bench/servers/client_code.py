"""Reads the code of the user's client, apart from that of a server in the same module."""

from __future__ import annotations

import hashlib
import inspect
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any

from ztransport_bench.servers import loop_detection

_PLAIN = (int, float, str, bytes)


def guess_loop(function: Callable[..., Any], module: str, imported: set[str]) -> str:
    """Return the event loop that the client itself names, or else the one of its modules."""
    loops = {loop_detection.package_of(part) for part in _parts(function, module)}
    loops &= loop_detection.LOOPS
    loops = loops or loop_detection.loops_used(function, module, imported, is_servicer=True)
    return "asyncio" if loops == {"asyncio"} else "trio"


def fingerprint(function: Callable[..., Any], module: str) -> str:
    """Hash the client's source, with that of the user's functions and constants that it names."""
    texts = []
    for part in _parts(function, module):
        if type(part) in _PLAIN:
            texts.append(repr(part))
        elif _is_users_function(part, module):
            texts.append(_source(part))
    return hashlib.sha256(ascii(texts).encode()).hexdigest()


def _parts(function: object, module: str) -> Iterator[Any]:
    """Yield a function, and all that it refers to through the user's code."""
    pending = [function]
    seen = {}  # It holds the parts, so that their ids stay unique.
    while pending:
        part = pending.pop()
        if id(part) not in seen:
            seen[id(part)] = part
            yield part
            pending += _references(part, module)


def _references(part: Any, module: str) -> list[Any]:
    kind = type(part)  # `isinstance` would evaluate a lazy proxy.
    if kind is partial:
        return [part.func, *part.args, *part.keywords.values()]
    if kind is type and part.__module__ == module:
        return [value for value in vars(part).values() if type(value) is FunctionType]
    if kind is not FunctionType:
        return []
    found = [part.__wrapped__] if hasattr(part, "__wrapped__") else []
    if _is_users_function(part, module):
        names = part.__globals__
        found += [names[name] for name in _names(part.__code__) if name in names]
        found += inspect.getclosurevars(part).nonlocals.values()
    return found


def _is_users_function(part: Any, module: str) -> bool:
    return type(part) is FunctionType and loop_detection.is_own(module, part.__globals__)


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in filter(inspect.iscode, code.co_consts):
        yield from _names(inner)


def _source(function: FunctionType) -> str:
    """A function from a notebook's cell has no file, and `inspect` would read another one."""
    code = function.__code__
    return inspect.getsource(code) if Path(code.co_filename).is_file() else _bytecode(code)


def _bytecode(code: CodeType) -> str:
    constants = [value for value in code.co_consts if type(value) in _PLAIN]
    inner = [_bytecode(value) for value in filter(inspect.iscode, code.co_consts)]
    return repr((code.co_code, code.co_names, constants, inner))
