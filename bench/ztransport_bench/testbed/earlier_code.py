"""Prepares the code of `--before`, and refuses a run whose sides would share the changed code."""

from __future__ import annotations

import json
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from urllib.parse import unquote, urlsplit

from ztransport_bench.host import dependencies, git, software
from ztransport_bench.host.errors import BenchError, HandlerError
from ztransport_bench.host.processes import Role, needing_room, python_command, scratch_folder
from ztransport_bench.plan.before_option import OPTION, Before
from ztransport_bench.plan.checkout import (
    OWN_PACKAGES,
    Checkout,
    imports_current,
    is_extension,
    is_installed,
    lacks_extension,
)
from ztransport_bench.plan.handler import Handler, root_of
from ztransport_bench.plan.workloads import Profile
from ztransport_bench.testbed import untracked_files

_REMEDY = (
    "If it fails only here: both sides get the same messages, so give each its own storage with "
    "BENCH_VARIANT. A revision has only the files that Git tracks, and the ignored ones that "
    "your code read; for others, name a checkout that has them."
)


@contextmanager
def unpack_revision(profile: Profile) -> Iterator[Profile]:
    """Yield the profile, with the revision of `--before` in a temporary folder if it has one."""
    before = profile.before
    if not (profile.custom and before and before.base and before.commit):
        yield profile
        return
    with scratch_folder("before") as scratch:
        folder = scratch.resolve() / "checkout"
        try:
            git.unpack(before.base, before.commit, folder, scratch / "index")
        except BenchError as error:
            raise BenchError(f"{OPTION} {before.name}: {error}; name a checkout of it") from None
        work = replace(profile.custom, before=replace(before, folder=folder))
        yield replace(profile, custom=work)


def try_earlier_code(before: Before, new: Handler, trial: Callable[[Handler], Handler]) -> Before:
    """Try the earlier code, after `new` has had its own trial. Raises BenchError."""
    earlier = replace(before.handler, before=before.name)
    checkout = _find_checkout(before, new)
    if checkout is None:
        return replace(before, handler=_try_with_remedy(earlier, trial))
    software = _software_of(checkout, before.name) if checkout.python else {}
    lent_files = []
    with needing_room(Path(checkout.earlier)):
        if before.commit:  # Files go only into an unpacked revision, never into the user's folder.
            lent_files = untracked_files.lend(new, checkout)
    earlier = replace(earlier, paths=_import_paths(new, checkout), checkout=checkout)
    earlier = _try_with_remedy(earlier, trial)
    fault = _find_mix_up(earlier, new, checkout)
    if not fault and before.commit:
        fault = _find_unbuilt_module(earlier, new, checkout)
    if fault:
        raise BenchError(f"{OPTION} {before.name}: {fault}")
    files = {
        "lent_files": lent_files,
        "unequal_files": untracked_files.unequal_files(earlier, new, checkout),
        "changed_dependencies": _changed_dependencies(new, checkout),
    }
    return replace(before, handler=earlier, software=software, files=files)


def _find_unbuilt_module(earlier: Handler, new: Handler, checkout: Checkout) -> str | None:
    """Describe a module that only the new side runs compiled, as by Cython or mypyc."""
    sources = {name for name, file in _module_files(earlier).items() if not is_extension(file)}
    for name, file in _module_files(new).items():
        if name in sources and is_extension(file) and checkout.is_current(file):
            return lacks_extension(file)
    return None


def _changed_dependencies(new: Handler, checkout: Checkout) -> list[str]:
    """Name the changed lists of dependencies above the used code, if the sides share libraries."""
    if checkout.python and not Path(checkout.python).parents[1].samefile(sys.prefix):
        return []
    folders = {Path.cwd()}
    for file in _module_files(new).values():
        folders.update(file.parents)
    changed = set[Path]()
    for folder in folders:
        if checkout.is_current(folder):
            changed.update(dependencies.changed(checkout.counterpart(folder), folder))
    changed -= set(git.untracked(changed, only_ignored=True))
    return sorted(os.path.relpath(file, checkout.current) for file in changed)


def _try_with_remedy(earlier: Handler, trial: Callable[[Handler], Handler]) -> Handler:
    try:
        return trial(earlier)
    except HandlerError as error:
        if "\n" not in str(error):  # Without a traceback it is a refusal, which has its remedy.
            raise
        raise HandlerError(f"{error}\n{_REMEDY}") from None


def checkout_command(words: list[str], checkout: Checkout | None, scratch: Path) -> list[str]:
    """Move a Python command to a checkout's interpreter, which borrows only this package."""
    if checkout is None or checkout.python is None:
        return words
    lent = scratch / "lent"
    if not lent.exists():
        lent.mkdir()
        (lent / "ztransport_bench").symlink_to(Path(__file__).parents[1])
    paths = str(lent)
    if inherited := os.environ.get("PYTHONPATH"):
        paths += os.pathsep + inherited
    return ["env", f"PYTHONPATH={paths}", checkout.python, *words[1:]]


def _find_checkout(before: Before, new: Handler) -> Checkout | None:
    if before.base is None or before.folder is None:
        return None
    if before.commit:
        return Checkout(str(before.base), str(before.folder))
    current = _matching_folder(before.base, before.folder, new)
    earlier = before.folder
    # The user may have named a subfolder, whose code imports that of its neighbours.
    while current != earlier and current.name == earlier.name and not (current / ".git").exists():
        current = current.parent
        earlier = earlier.parent
    checkout = Checkout(str(current), str(earlier))
    for folder in (before.folder, checkout.counterpart(before.base), earlier):
        if folder.is_relative_to(earlier) and (folder / ".venv").is_dir():
            return replace(checkout, python=str(folder / ".venv/bin/python"))
    return checkout


def _matching_folder(base: Path, earlier: Path, new: Handler) -> Path:
    """Return the folder that has the handler's file at the same place as `earlier` has it."""
    file = _module_files(new).get(new.module)
    if file is None or is_installed(file):
        return base
    matching = []
    for folder in file.parents:
        counterpart = earlier / file.relative_to(folder)
        if counterpart.exists() and counterpart != file:
            matching.append(folder)
    # Files of one name may lie at several depths, such as app.py and service/app.py.
    return max(matching, key=lambda folder: _likeness(folder, earlier), default=base)


def _likeness(first: Path, second: Path) -> float:
    """Return the share of two folders' entries that both have."""
    first_names = {entry.name for entry in first.glob("*")}
    second_names = {entry.name for entry in second.glob("*")}
    return len(first_names & second_names) / len(first_names | second_names)


def _module_files(handler: Handler) -> dict[str, Path]:
    return {name: Path(file) for name, (file, _) in handler.modules.items()}


def _is_ours(module: str) -> bool:
    """Whether a module belongs to ztransport or its benchmark."""
    return module.partition(".")[0] in OWN_PACKAGES


def _import_paths(new: Handler, checkout: Checkout) -> tuple[str, ...]:
    """List where the new code was found, also through an editable install's import hook."""
    paths = [path for path in map(Path, new.paths) if not is_installed(path)]
    for name, file in _module_files(new).items():
        if not _is_ours(name):
            root = root_of(name, file)
            if checkout.is_current(root):
                paths.append(root)
    return tuple(str(path) for path in dict.fromkeys(paths))


def _software_of(checkout: Checkout, name: str) -> dict[str, object]:
    with scratch_folder("software") as folder:
        words = checkout_command(python_command(software.__name__), checkout, folder)
        with closing(Role(str(checkout.python), words, folder / "log")) as program:
            try:
                return dict(program.answer())
            except BenchError:
                cause = program.last_words().rpartition(" / ")[2]
    raise BenchError(
        f"{OPTION} {name}: its .venv cannot run ztransport ({cause}): install it there, or remove "
        "that .venv"
    )


def _find_mix_up(earlier: Handler, new: Handler, checkout: Checkout) -> str | None:
    """Describe what one side imported of the other's code, beyond what the import hook can see."""
    old_files = _module_files(earlier)
    new_files = _module_files(new)
    installed = set(_installed_from(checkout))
    for name, file in new_files.items():
        if not _is_ours(name) and checkout.is_earlier(file):
            return f"the new side imports the earlier code in {file}: install the current checkout"
    for name, file in old_files.items():
        if _is_ours(name):  # Both sides may use the current checkout's library, if it is unchanged.
            is_new = file.suffix == ".py" and _has_changed(file, checkout)
        elif is_installed(file):
            source = Path(checkout.earlier, "src", file.relative_to(root_of(name, file)))
            is_new = file == new_files.get(name) and (file in installed or source.exists())
        else:
            is_new = checkout.is_current(file)
        if is_new:
            return imports_current(str(file))
    uses_earlier_folder = any(file.is_relative_to(checkout.earlier) for file in old_files.values())
    if not checkout.python and not uses_earlier_folder:
        return imports_current(str(old_files.get(earlier.module, earlier.module)))
    return None


def _has_changed(file: Path, checkout: Checkout) -> bool:
    earlier = checkout.counterpart(file)
    return earlier.exists() and earlier.read_bytes() != file.read_bytes()


def _installed_from(checkout: Checkout) -> Iterator[Path]:
    """Yield the files that were copied from the current code, as by `pip install .`."""
    for package in metadata.distributions():
        origin = json.loads(package.read_text("direct_url.json") or "{}")
        source = Path(unquote(urlsplit(origin.get("url", "")).path)).resolve()
        is_copy = "dir_info" in origin and not origin["dir_info"].get("editable")
        if is_copy and checkout.is_current(source):
            for file in package.files or ():
                yield Path(str(file.locate())).resolve()
