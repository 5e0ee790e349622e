"""Renders the options of the commands, from their help."""

import contextlib
import io
import re
from collections.abc import Iterator

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from ztransport import cli
from ztransport_bench import cli as bench_cli

LEFT_OUT = {("bench",), *(("bench", name) for name in bench_cli.PROGRAMS)}
"""The benchmark has its own page. Its comparisons would replace this process."""


def _output(*words: str) -> str:
    """Run the ``ztransport`` command, and return its standard output."""
    app, name = cli.app, "ztransport"
    if words[0] == "bench":  # Its entry point exists only once it is installed.
        app, name, words = bench_cli.app, "ztransport bench", words[1:]
    with contextlib.redirect_stdout(io.StringIO()) as output:
        app(words, prog_name=name, standalone_mode=False, terminal_width=80)
    return output.getvalue()


def _sections(*command: str) -> Iterator[nodes.section]:
    """Yield the full help of a command, or those of its subcommands."""
    text = _output(*command, "--help")
    if "--help-all" in text:
        text = _output(*command, "--help-all")
    subcommands = re.findall(
        r"^  (\S+)", text.partition("\nCommands:")[2], re.MULTILINE
    )
    for name in subcommands:
        if (*command, name) not in LEFT_OUT:
            yield from _sections(*command, name)
    if not subcommands:
        title = nodes.title(text=" ".join(["ztransport", *command]))
        block = nodes.literal_block(text, text, language="text")
        yield nodes.section("", title, block, ids=["-".join(command)])


class CommandHelp(SphinxDirective):
    """Inserts the help of every command, or of those below the argument."""

    optional_arguments = 1

    def run(self) -> list[nodes.Node]:
        """Return one section per command."""
        self.env.note_reread()
        return list(_sections(*self.arguments))


def setup(app: Sphinx) -> None:
    """Register the directive."""
    app.add_directive("command-help", CommandHelp)
