"""Sphinx configuration for `make docs`."""

import __future__

import ast
import builtins
import contextlib
import io
import re
import sys
import types
import typing
from collections.abc import Iterator
from pathlib import Path

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

PACKAGE = Path(__file__).parents[1] / "python/ztransport"


def _use_stub() -> None:
    """Import the extension's stub, which has the docstrings, in its place."""
    name, stub = "ztransport._ztransport", PACKAGE / "_ztransport.pyi"
    tree = ast.parse(stub.read_text(encoding="utf-8"))
    # These imports and the type variables are only for annotations, and would import
    # the extension.
    tree.body = [
        node
        for node in tree.body
        if not isinstance(node, ast.Assign)
        and not ast.unparse(node).startswith("from ztransport")
    ]
    # The native class has no weak references, so its subclass declares them.
    for node in tree.body:
        if isinstance(node, ast.ClassDef) and node.name == "StreamCore":
            node.body += ast.parse("__slots__ = ()").body
    sys.modules[name] = types.ModuleType(name)
    flags = __future__.annotations.compiler_flag
    exec(compile(tree, stub, "exec", flags), sys.modules[name].__dict__)  # noqa: S102


def _output(*arguments: str) -> str:
    """Run the ``ztransport`` command, and return its standard output."""
    from ztransport.cli import app

    with contextlib.redirect_stdout(io.StringIO()) as output:
        app(arguments, prog_name="ztransport", standalone_mode=False)
    return output.getvalue()


def _help_sections(*command: str) -> Iterator[nodes.section]:
    """Yield the full help of a command, or those of its subcommands."""
    text = _output(*command, "--help")
    if "--help-all" in text:
        text = _output(*command, "--help-all")
    subcommands = re.findall(
        r"^  (\S+)", text.partition("\nCommands:")[2], re.MULTILINE
    )
    for name in subcommands:
        if name != "bench":  # another package, with a page of its own
            yield from _help_sections(*command, name)
    if not subcommands:
        title = nodes.title(text=" ".join(["ztransport", *command]))
        block = nodes.literal_block(text, text, language="text")
        yield nodes.section("", title, block, ids=["-".join(command)])


class CommandHelp(SphinxDirective):
    """Inserts the ``--help`` text of every command."""

    def run(self) -> list[nodes.Node]:
        """Return one section per command."""
        self.env.note_reread()
        return list(_help_sections())


def setup(app: Sphinx) -> None:
    """Register the directive."""
    app.add_directive("command-help", CommandHelp)


sys.path[:0] = [str(PACKAGE.parent), str(Path(__file__).with_name("_ext"))]
_use_stub()

project = "ztransport"
html_title = "ztransport"
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx_copybutton",
    "api_links",
    "api_pages",
]
exclude_patterns = ["_build"]

html_theme = "furo"
html_theme_options = {"top_of_page_buttons": []}
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_copy_source = False
html_show_copyright = False

myst_heading_anchors = 3
copybutton_exclude = ".linenos, .gp, .go"

default_role = "py:obj"
autodoc_default_options = {
    "members": True,
    "inherited-members": "BaseException, Exception",
    "exclude-members": "__init__, __new__",
}
autodoc_member_order = "bysource"
autodoc_class_signature = "separated"
python_maximum_signature_line_length = 80
add_module_names = False
python_use_unqualified_type_names = True
autodoc_type_aliases = dict.fromkeys(
    ("_StreamHandler", "HandlingStreams"), "Callable[[Stream], Any]"
)

# Every reference must resolve, except to the names of Python and other projects.
nitpicky = True
_packages = [
    *sys.stdlib_module_names,
    "cryptography",
    "grpc",
    "opentelemetry",
    "prometheus_client",
    "trio",
]
nitpick_ignore_regex = [
    ("py:.*", rf"({'|'.join(_packages)})\..*"),
    ("py:.*", "|".join([*dir(builtins), *typing.__all__, "Path", "contextvars"])),
    ("py:class", r"(.*\.)?(Item|Part|_Buffer)"),  # type variables
]
