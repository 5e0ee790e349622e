"""Prepares pages for the Markdown builder, which `scripts/write_reference.py` runs."""

from docutils import nodes
from sphinx.application import Sphinx


def _simplify(app: Sphinx, document: nodes.document, _page: str) -> None:
    if app.builder.name != "markdown":
        return
    # The `*` and `/` of a signature are abbreviations, which that builder would drop.
    for separator in list(document.findall(nodes.abbreviation)):
        separator.replace_self(nodes.Text(separator.astext()))
    for block in document.findall(nodes.literal_block):
        if block.get("language") == "default":
            block["language"] = "python"


def setup(app: Sphinx) -> None:
    """Register the transform."""
    app.connect("doctree-resolved", _simplify)
