"""Renders the commands and their options, from their help."""

import contextlib
import io
import os
import re
from collections.abc import Iterator

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from ztransport import cli
from ztransport_bench.cli import commands as bench_cli

LEFT_OUT = {("bench",), *(("bench", name) for name in bench_cli.PROGRAMS)}
"""The benchmark has its own page. Its comparisons would replace this process."""


def _output(*words: str) -> str:
    """Run the ``ztransport`` command, and return its standard output."""
    app, name = cli.app, "ztransport"
    if words[0] == "bench":  # Its entry point exists only once it is installed.
        app, name, words = bench_cli.app, "ztransport bench", words[1:]
    with contextlib.redirect_stdout(io.StringIO()) as output:
        app(words, prog_name=name, standalone_mode=False, terminal_width=80)
    # A default node id ends with the id of this process.
    return output.getvalue().replace(f"-{os.getpid()}]", "-PID]")


def _helps(*command: str) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield a command with its full help, or else each of its subcommands."""
    text = _output(*command, "--help")
    if "--help-all" in text:
        text = _output(*command, "--help-all")
    subcommands = re.findall(
        r"^  (\S+)", text.partition("\nCommands:")[2], re.MULTILINE
    )
    for name in subcommands:
        if (*command, name) not in LEFT_OUT:
            yield from _helps(*command, name)
    if not subcommands:
        yield command, text


def _section(command: tuple[str, ...], text: str) -> nodes.section:
    title = nodes.title(text=" ".join(["ztransport", *command]))
    block = nodes.literal_block(text, text, language="text")
    return nodes.section("", title, block, ids=["-".join(command)])


class CommandTable(SphinxDirective):
    """Inserts each command with the first paragraph of its help, in a Markdown page."""

    def run(self) -> list[nodes.Node]:
        """Return the table."""
        self.env.note_reread()
        lines = ["| Command | Purpose |", "|---|---|"]
        for command, text in _helps():
            purpose = " ".join(text.split("\n\n")[1].split())
            lines.append(f"| `ztransport {' '.join(command)}` | {purpose} |")
        return self.parse_text_to_nodes("\n".join(lines))


class CommandHelp(SphinxDirective):
    """Inserts the help of every command, or of those below the argument."""

    optional_arguments = 1

    def run(self) -> list[nodes.Node]:
        """Return one section per command."""
        self.env.note_reread()
        return [_section(*one) for one in _helps(*self.arguments)]


def setup(app: Sphinx) -> None:
    """Register the directives."""
    app.add_directive("command-table", CommandTable)
    app.add_directive("command-help", CommandHelp)
