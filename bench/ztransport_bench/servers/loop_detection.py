"""Infers the event loop that the user's code was written for.

Trying each loop is not enough. On the wrong one, code may catch the error and reply with a
fallback, take long to start, or leave a lock behind.

So this looks for Trio or asyncio in the handler's calls, and then in the imports of the user's
modules and their libraries. With both or neither, a run takes Trio for clusters and synchronous
handlers, and asyncio otherwise. If the smoke test then fails for the wrong loop, it tries the other
one, except for the server's handlers that a `--client` calls.
"""

from __future__ import annotations

import dis
import functools
import inspect
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from types import CodeType, FunctionType, ModuleType
from typing import Any

from ztransport_bench.servers import user_code

LOOPS = {"trio", "asyncio"}
NOT_ONLY_TRIO = {"asyncio", "anyio", "sniffio"}
"""A library that imports one of these as well as Trio supports both loops."""

Function = Callable[..., Any]
Namespace = Mapping[str, Any]


def is_async(function: Function) -> bool:
    """Whether a function, or a callable object, is an ``async def``."""
    if inspect.iscoroutinefunction(function):
        return True
    return inspect.iscoroutinefunction(type(function).__call__)


def loops_used(
    function: Function, module: str, imported: set[str], *, is_servicer: bool
) -> set[str]:
    """Return the loops of the nearest code that uses any: from the function out to its libraries.

    `module` is where the user named the function, and `imported` has the modules that it loaded.
    """
    user_modules, libraries = _namespaces(module, imported)
    function_globals = getattr(inspect.unwrap(function), "__globals__", {})
    if is_servicer:  # Its handlers can be anywhere in the user's modules.
        function_loops = _imported_packages([function_globals]) & LOOPS
        can_await = module not in user_modules or any(map(_module_awaits, user_modules.values()))
    else:
        function_loops = _names_used(function) & LOOPS
        can_await = _handler_awaits(function)
    if function_loops or not can_await:
        return function_loops

    module_loops = _imported_packages([user_modules.get(module, function_globals)]) & LOOPS
    user_loops = _imported_packages(user_modules.values()) & LOOPS
    library_loops = _library_loops(libraries.values())
    nearest = module_loops or user_loops or library_loops
    # Much code imports asyncio without needing it, so that does not overrule a use of Trio.
    if "trio" in user_loops or "trio" in library_loops:
        return nearest | {"trio"}
    return nearest


def is_own(module: str, names: Namespace) -> bool:
    """Whether these are the globals of the user's code. A function from a cell has no file."""
    file = names.get("__file__")
    name = str(names.get("__name__"))
    return _is_own_file(module, name, file) if isinstance(file, str) else name == module


@functools.cache
def _is_own_file(module: str, name: str, file: str) -> bool:
    return user_code.is_own(module, name, Path(file).resolve())


def _namespaces(
    module: str, imported: set[str]
) -> tuple[dict[str, Namespace], dict[str, list[Namespace]]]:
    """Return the globals of the user's modules by name, and those of libraries by package."""
    user_modules = {}
    libraries = defaultdict(list)
    for name in imported:
        loaded = sys.modules.get(name)
        if not issubclass(type(loaded), ModuleType):
            continue
        names = _globals(loaded)
        file = names.get("__file__")
        if not isinstance(file, str):
            continue
        package = name.partition(".")[0]
        if _is_own_file(module, name, file):
            user_modules[name] = names
        elif package not in user_code.OWN_PACKAGES and package not in LOOPS:
            libraries[package].append(names)
    return user_modules, libraries


def _library_loops(libraries: Iterable[list[Namespace]]) -> set[str]:
    """Prefer a library that needs Trio, since many import asyncio without needing it."""
    imports_by_library = [_imported_packages(library) for library in libraries]
    for imports in imports_by_library:
        if "trio" in imports and imports.isdisjoint(NOT_ONLY_TRIO):
            return {"trio"}
    if any("asyncio" in imports for imports in imports_by_library):
        return {"asyncio"}
    return set()


def _imported_packages(namespaces: Iterable[Namespace]) -> set[str]:
    """Return the packages that the values of some modules' globals come from."""
    packages = set()
    for names in namespaces:
        for value in list(names.values()):  # Another thread may change them meanwhile.
            packages.add(package_of(value))
    return packages


def package_of(value: Any) -> str:
    """Return the package of a module, function or class, or else that of the object's class."""
    kind = type(value)  # `isinstance` would evaluate a lazy proxy.
    if issubclass(kind, ModuleType):
        name = _globals(value).get("__name__")
    elif issubclass(kind, FunctionType | type):
        name = getattr(value, "__module__", "")
    else:
        name = getattr(kind, "__module__", "")
    return str(name).partition(".")[0]


def _globals(module: object) -> Namespace:
    """Return a module's globals, without making a lazy module load itself."""
    return dict(object.__getattribute__(module, "__dict__"))


def _names_used(function: Function) -> set[str]:
    """Return the names that an ``async def`` uses, itself or through global ones that it names.

    A name that is bound to something from Trio or asyncio also adds "trio" or "asyncio".
    """
    names = set[str]()
    pending: deque[Any] = deque([function])
    while pending:
        current = inspect.unwrap(pending.popleft())
        if not (inspect.iscoroutinefunction(current) and hasattr(current, "__globals__")):
            continue
        new_names = set(current.__code__.co_names) - names
        names |= new_names
        for name in sorted(new_names):
            value = current.__globals__.get(name)
            if (package := package_of(value)) in LOOPS:
                names.add(package)
            if type(value) is FunctionType:
                pending.append(value)
    return names


def _handler_awaits(function: Function) -> bool:
    """Whether a handler awaits anything, in its outermost decorator or in its own body."""
    for layer in (function, inspect.unwrap(function)):
        if is_async(layer) and _awaits(getattr(layer, "__code__", None)):
            return True
    return False


def _module_awaits(names: Namespace) -> bool:
    try:
        return _awaits(names["__loader__"].get_code(names["__name__"]))
    except (KeyError, AttributeError, ImportError, OSError):
        return True


def _awaits(code: CodeType | None) -> bool:
    """Whether code, or a function in it, awaits anything. Code that cannot be read may do so."""
    if code is None:
        return True
    operations = {instruction.opname for instruction in dis.get_instructions(code)}
    if operations & {"GET_AWAITABLE", "GET_ANEXT"}:
        return True
    return any(_awaits(constant) for constant in code.co_consts if inspect.iscode(constant))
