"""Reads api.jsonl, and adds a release to it: `python -m tests.compat.snapshot`.

Each line has a `name`, the version `since` which it holds, and what programs may rely on. A name
gets another line when a release promises more, such as a new parameter. A line is removed only
with an upgrade step in the changelog.

New lines come from the API reference, from the commands' help and from the packages' extras.
"""

import dataclasses
import enum
import inspect
import json
import pkgutil
import re
import typing
from importlib import metadata
from pathlib import Path

import ztransport
from tests.support import commands, reference

FILE = Path(__file__).with_name("api.jsonl")


def read():
    return [json.loads(line) for line in FILE.read_text(encoding="utf-8").splitlines()]


def help_of(command):
    """Return the full help of a command such as "$ ztransport broker"."""
    words = command.split()[2:]
    text = _output(*words, "--help")
    return _output(*words, "--help-all") if "--help-all" in text else text


def _output(*words):
    done = commands.ztransport(*words)
    done.check_returncode()
    return done.stdout


def command_entries(command):
    """Yield the entries of a command, of its flags and of its subcommands."""
    text, _, subcommands = help_of(command).partition("\nCommands:\n")
    items = re.findall(r"^  (\S.*?)(?:  |$)(.*(?:\n {3,}.*)*)", text, re.MULTILINE)
    needs = [head.split()[0] for head, description in items if "[required]" in description]
    yield {"name": command, "kind": "command", "needs": needs}
    for head in (head for head, _ in items if head.startswith("-")):
        words = re.split(r",? (?:/ )?", head)
        flags = [word for word in words if word.startswith("-")]
        facts = {"kind": "switch" if flags == words else "option"}
        if "|" in words[-1]:
            facts["choices"] = words[-1].strip("<>[]{}").split("|")
        yield from ({"name": f"{command} {flag}", **facts} for flag in flags)
    for name in re.findall(r"^  (\S+)", subcommands, re.MULTILINE):
        yield from command_entries(f"{command} {name}")


def extra_entries():
    for package in ("ztransport", "ztransport-bench"):
        for extra in metadata.metadata(package).get_all("Provides-Extra", []):
            yield {"name": f"{package}[{extra}]", "kind": "extra"}


def parameters_of(function):
    """List each parameter as its name, its kind, and None if it is required."""
    found = []
    for one in inspect.signature(function).parameters.values():
        if "Unpack[" in str(one.annotation):
            (settings,) = typing.get_args(typing.get_type_hints(function)[one.name])
            found += [[name, "KEYWORD_ONLY", "..."] for name in settings.__annotations__]
        elif one.name != "self":
            found.append([one.name, one.kind.name, None if one.default is one.empty else "..."])
    return found


def facts_of(thing, *, has_constructor):
    if isinstance(thing, enum.Enum):
        return {"kind": "value", "value": repr(thing.value)}
    if not (inspect.isclass(thing) or (inspect.isroutine(thing) and callable(thing))):
        return {"kind": "value"}
    facts = {"kind": "callable"}
    if has_constructor or not inspect.isclass(thing):
        facts["parameters"] = parameters_of(thing)
    if inspect.isclass(thing) and issubclass(thing, BaseException):
        facts["bases"] = [base.__name__ for base in thing.__mro__[1:-2]]
    if inspect.isfunction(thing) and not inspect.iscoroutinefunction(thing):
        facts["awaited"] = "Awaitable" in str(inspect.signature(thing).return_annotation)
    return facts


def described_fields(thing):
    """List the fields of a dataclass that its docstring describes."""
    fields = dataclasses.fields(thing) if dataclasses.is_dataclass(thing) else ()
    return [one.name for one in fields if f"`{one.name}`" in thing.__doc__]


def name_entries(documented, released):
    """Yield the entries of the documented names that a program can import."""
    # Calls return most classes. Their constructors are public only if documented or released.
    constructors = {one["name"] for one in released if "parameters" in one}
    constructors |= {name.removesuffix(".__init__") for name in documented if "__init__" in name}
    for name, kind in documented.items():
        if "._" in name:
            continue
        if kind == "module":
            yield {"name": name, "kind": "module"}
            continue
        path, _, member = name.rpartition(".")
        owner = pkgutil.resolve_name(path)
        if inspect.ismodule(owner):
            yield {"name": path, "kind": "module"}
        thing = getattr(owner, member, None)
        if kind in ("attribute", "property", "data", "type") and not isinstance(thing, enum.Enum):
            thing = None  # A value may be callable by chance.
        yield {"name": name, **facts_of(thing, has_constructor=name in constructors)}
        yield from ({"name": f"{name}.{one}", "kind": "value"} for one in described_fields(thing))


def promises(entry):
    """Return what test_api.py checks for an entry, as a set."""
    found = {(key, one) for key in ("bases", "choices") for one in entry.get(key, ())}
    if "parameters" in entry:
        found.add(
            tuple((name, kind, default is None) for name, kind, default in entry["parameters"])
        )
    if "needs" in entry:
        found.add(("needs", len(entry["needs"])))
    if entry["kind"] == "callable":
        found.add("callable")
    if entry.get("awaited") is False:
        found.add("not awaited")
    if "value" in entry:
        found.add(("value", entry["value"]))
    return {(entry["name"], one) for one in {"exists", *found}}


def additions(entries, released):
    """Yield the entries that promise more than the released ones."""
    known = set().union(*map(promises, released))
    for entry in entries:
        if not promises(entry) <= known:
            known |= promises(entry)
            yield {"name": entry["name"], "since": ztransport.__version__, **entry}


def main():
    released = read()
    names = name_entries(reference.documented(), released)
    added = list(additions([*names, *extra_entries(), *command_entries("$ ztransport")], released))
    entries = sorted([*released, *added], key=lambda entry: entry["name"])
    FILE.write_text("".join(json.dumps(entry) + "\n" for entry in entries), encoding="utf-8")
    print(f"Added {len(added)} entries of {ztransport.__version__}. Review them with git diff.")


if __name__ == "__main__":
    main()
