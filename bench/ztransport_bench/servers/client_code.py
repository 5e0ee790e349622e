"""Reads the code of the user's client, apart from that of a server in the same module."""

from __future__ import annotations

import hashlib
import inspect
import sys
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

from ztransport_bench.servers import loop_detection

_PLAIN = (bool, int, float, str, bytes, range, type(None))


def guess_loop(function: Callable[..., Any], module: str, imported: set[str], default: str) -> str:
    """Return the event loop that the client itself names, or else the one of its modules."""
    loops = {loop_detection.package_of(part) for part in _parts(function, module)}
    loops &= loop_detection.LOOPS
    loops = loops or loop_detection.loops_used(function, module, imported, is_servicer=True)
    return loops.pop() if len(loops) == 1 else default


def fingerprint(function: Callable[..., Any], module: str) -> str:
    """Hash the client's source, with that of the user's functions and constants that it names."""
    texts = []
    for part in _parts(function, module):
        if type(part) is bytes and not part.isascii():  # Such bytes are often random.
            texts.append(f"{len(part)} bytes")
        elif type(part) in _PLAIN:
            texts.append(repr(part))
        elif _is_users_function(part, module):
            texts.append(_source(part))
    return hashlib.sha256(ascii(texts).encode()).hexdigest()


def _parts(function: object, module: str) -> Iterator[Any]:
    """Yield a function, and all that it refers to through the user's code."""
    pending = [function]
    seen = {}  # The values keep the parts alive, so that their ids stay unique.
    while pending:
        part = pending.pop()
        if type(part) in _PLAIN:  # Equal constants may be one object.
            yield part
        elif id(part) not in seen:
            seen[id(part)] = part
            yield part
            pending += _references(part, module)


def _references(part: Any, module: str) -> list[Any]:
    kind = type(part)  # `isinstance` would evaluate a lazy proxy.
    if kind is FunctionType:
        wrapped = getattr(part, "__wrapped__", None)
        return [wrapped, *_used_by(part, module)] if _is_users_function(part, module) else [wrapped]
    if kind in (tuple, list):
        return list(part)
    if kind is dict:
        return [*part, *part.values()]
    if kind is partial:
        return [part.func, part.args, part.keywords]
    if kind is MethodType:
        return [part.__func__, part.__self__]
    return _members(part, module)


def _members(part: Any, module: str) -> list[Any]:
    """List what one of the user's classes, or an object of it, holds."""
    is_class = issubclass(type(part), type)
    home = (part if is_class else type(part)).__module__
    names = getattr(sys.modules.get(home), "__dict__", {})
    if home != module and not loop_detection.is_own(module, names):
        return []
    members = getattr(part, "__dict__", {}).items()
    # Python's own members include line numbers.
    values = [value for name, value in members if callable(value) or not name.startswith("__")]
    return [*values, *part.__bases__] if is_class else [*values, type(part)]


def _used_by(function: FunctionType, module: str) -> list[Any]:
    """List the values that a function names, also as attributes of the user's modules."""
    names = list(_names(function.__code__))
    values = [function.__globals__[name] for name in names if name in function.__globals__]
    for members in [vars(value) for value in values if type(value) is ModuleType]:
        if loop_detection.is_own(module, members):
            values += [members[name] for name in names if name in members]
    closure = inspect.getclosurevars(function).nonlocals.values()
    return [*values, *closure, function.__defaults__, function.__kwdefaults__]


def _is_users_function(part: Any, module: str) -> bool:
    return type(part) is FunctionType and loop_detection.is_own(module, part.__globals__)


def _names(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for inner in filter(inspect.iscode, code.co_consts):
        yield from _names(inner)


def _source(function: FunctionType) -> str:
    """Return a function's source, or its bytecode if it is from a notebook and has no file."""
    code = function.__code__
    return inspect.getsource(code) if Path(code.co_filename).is_file() else _bytecode(code)


def _bytecode(code: CodeType) -> str:
    constants = [value for value in code.co_consts if type(value) in _PLAIN]
    inner = [_bytecode(value) for value in filter(inspect.iscode, code.co_consts)]
    return repr((code.co_code, code.co_names, constants, inner))
