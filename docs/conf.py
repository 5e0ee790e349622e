"""Sphinx configuration for `make docs`."""

import __future__

import ast
import builtins
import sys
import tomllib
import types
import typing
from pathlib import Path

ROOT = Path(__file__).parents[1]
PACKAGE = ROOT / "python/ztransport"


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
    # Most native classes have no weak references, so their subclasses declare them.
    for node in tree.body:
        if isinstance(node, ast.ClassDef):
            node.body += ast.parse("__slots__ = ()").body
    sys.modules[name] = types.ModuleType(name)
    flags = __future__.annotations.compiler_flag
    exec(compile(tree, stub, "exec", flags), sys.modules[name].__dict__)  # noqa: S102


sys.path[:0] = [str(ROOT / folder) for folder in (".", "python", "bench", "docs/_ext")]
_use_stub()

project = "ztransport"
release = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
html_title = f"ztransport {release}"
extensions = [
    "myst_parser",
    "sphinx.ext.autodoc",
    "sphinx_copybutton",
    "api_links",
    "api_pages",
    "blocking_pages",
    "checkout_links",
    "code_tables",
    "command_help",
    "line_breaks",
    "markdown_pages",
    "sidebar",
]
# The Markdown file beside a reStructuredText page is generated from it.
exclude_patterns = [
    "_build",
    *(
        page.with_suffix(".md").relative_to(ROOT / "docs").as_posix()
        for page in ROOT.glob("docs/reference/**/*.rst")
    ),
]
markdown_anchor_signatures = True

html_theme = "furo"
html_theme_options = {"top_of_page_buttons": []}
html_static_path = ["_static"]
html_css_files = ["site.css"]
html_copy_source = False
html_show_copyright = False

myst_enable_extensions = ["attrs_inline"]
myst_heading_anchors = 4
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
    "matplotlib",
    "opentelemetry",
    "prometheus_client",
    "trio",
]
nitpick_ignore_regex = [
    ("py:.*", rf"({'|'.join(_packages)})\..*"),
    ("py:.*", "|".join([*dir(builtins), *typing.__all__, "Path", "contextvars"])),
    ("py:class", r"(.*\.)?(Item|Part|_Buffer)"),  # type variables
    ("py:class", r"(.*\.)?Summary"),  # internal to the benchmark
]
