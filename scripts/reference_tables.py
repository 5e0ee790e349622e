"""Fills the tables of commands and limits in hand-written pages of the manual, from the code.

Each table stands between two comments. A table of limits keeps the rows that it has, so to list a
new limit, add a row with its name.
"""

import contextlib
import io
import os
import re
from collections.abc import Iterator
from pathlib import Path

from sphinx.pycode import ModuleAnalyzer

from ztransport import Limits, cli
from ztransport_bench.cli import commands as bench_cli

REFERENCE = Path(__file__).parents[1] / "docs/reference"
TABLE = re.compile(
    r"(<!-- `make docs` fills this table of (\w+)\. -->\n\n)(.*?)(\n\n<!-- End of the table\. -->)",
    re.DOTALL,
)


def render() -> dict[Path, str]:
    """Return the text of each page that has such a table."""
    pages = (REFERENCE / "cli.md", REFERENCE / "limits.md")
    return {page: TABLE.sub(_filled, page.read_text(encoding="utf-8")) for page in pages}


def _filled(table: re.Match[str]) -> str:
    begin, kind, old, end = table.groups()
    rows = _command_rows() if kind == "commands" else _limit_rows(old)
    return begin + "\n".join(rows) + end


def _command_rows() -> Iterator[str]:
    yield "| Command | Purpose |\n|---|---|"
    for command, text in helps():
        purpose = " ".join(text.split("\n\n")[1].split())
        link = f"options.md#ztransport-{'-'.join(command)}"
        yield f"| [`ztransport {' '.join(command)}`]({link}) | {purpose} |"


def _limit_rows(old_table: str) -> Iterator[str]:
    docstrings = ModuleAnalyzer.for_module("ztransport.config").find_attr_docs()
    yield "| Limit | Default | Meaning |\n|---|---|---|"
    for name in re.findall(r"^\| `(\w+)`", old_table, re.MULTILINE):
        meaning = " ".join(" ".join(docstrings["Limits", name]).replace("``", "`").split())
        yield f"| `{name}` | {_default(name)} | {meaning} |"


def _default(name: str) -> str:
    """Return a limit's default, with sizes in KiB or MiB."""
    value = getattr(Limits, name)
    if re.search("_bytes_(max|high|low)$", name):
        for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
            if value >= size and not value % size:
                return f"{value // size} {unit}"
    return f"{value:,}"


def helps(*command: str) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield a command with its full help, or else each of its subcommands."""
    text = _output(*command, "--help")
    if "--help-all" in text:
        text = _output(*command, "--help-all")
    subcommands = re.findall(r"^  (\S+)", text.partition("\nCommands:")[2], re.MULTILINE)
    for name in subcommands:
        if (*command, name) != ("bench",):  # The benchmark has its own page.
            yield from helps(*command, name)
    if not subcommands:
        yield command, text


def _output(*words: str) -> str:
    """Run the ``ztransport`` command, and return its standard output."""
    app, name = cli.app, "ztransport"
    if words[0] == "bench":  # Its entry point exists only once it is installed.
        app, name, words = bench_cli.app, "ztransport bench", words[1:]
    with contextlib.redirect_stdout(io.StringIO()) as output:
        app(words, prog_name=name, standalone_mode=False, terminal_width=80)
    # A default node id ends with the id of this process.
    return output.getvalue().replace(f"-{os.getpid()}]", "-PID]")
