"""Renders the commands and their options, from their help."""

import re

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from scripts.reference_tables import helps

SHARED = {
    "TLS": "TLS options",
    "Limits": "Limits",
    "Limits without effect on this command": "Limits of gRPC and Zeebe",
    "Limits of gRPC": "Limits of gRPC and Zeebe",
}
"""The headings of the help that commands share, and the titles of their sections."""


def _options_under(heading: str, text: str) -> list[str]:
    """Return the lines of each option under a heading of a help text."""
    found = re.search(rf"^{heading}:\n((?: .*\n)+)", text, re.MULTILINE)
    return re.findall(r"  -.*\n(?:   .*\n)*", found[1]) if found else []


def _without_shared(text: str, shared: dict[str, list[str]]) -> str:
    """Replace a help text's shared options by a pointer, and keep those that differ."""
    for heading, title in SHARED.items():
        common = [option.split() for option in shared.get(title, ())]
        options = _options_under(heading, text)
        own = [option for option in options if option.split() not in common]
        if own != options:
            pointer = f'  See "{title}" below{", except for:" if own else "."}\n'
            text = text.replace("".join(options), pointer + "".join(own))
    return text


def _section(title: str, text: str) -> nodes.section:
    block = nodes.literal_block(text, text, language="text")
    return nodes.section("", nodes.title(text=title), block, ids=[nodes.make_id(title)])


def _listed(title: str, options: list[str]) -> str:
    """Return the text of shared options. Limits get only their names and defaults."""
    if not title.startswith("Limits"):
        return "".join(options)
    lines = []
    for name, placeholder, *words in map(str.split, options):
        default = re.findall(r"\[default: .*\]", " ".join(words))
        lines.append(f"  {name + ' ' + placeholder:40}{''.join(default)}\n")
    return "".join(lines)


class CommandHelp(SphinxDirective):
    """Inserts the help of every command, or of those below the argument."""

    optional_arguments = 1

    def run(self) -> list[nodes.Node]:
        """Return one section for each command, and then the options that they share."""
        self.env.note_reread()
        texts = {
            " ".join(["ztransport", *command]): text
            for command, text in helps(*self.arguments)
        }
        broker = texts.get("ztransport broker", "")
        shared = {
            title: options
            for heading, title in SHARED.items()
            if (options := _options_under(heading, broker))
        }
        return [
            *(_section(name, _without_shared(texts[name], shared)) for name in texts),
            *(_section(title, _listed(title, shared[title])) for title in shared),
        ]


def setup(app: Sphinx) -> None:
    """Register the directive."""
    app.add_directive("command-help", CommandHelp)
