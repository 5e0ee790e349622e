"""Prepares pages for the Markdown builder, which `scripts/write_reference.py` runs."""

from docutils import nodes
from sphinx.application import Sphinx


def _simplify(app: Sphinx, document: nodes.document, _page: str) -> None:
    if app.builder.name != "markdown":
        return
    # The `*` and `/` of a signature are abbreviations, which that builder would drop.
    for separator in list(document.findall(nodes.abbreviation)):
        separator.replace_self(nodes.Text(separator.astext()))
    # That builder writes an anchor only for a target that refers to one.
    for element in list(document.findall(nodes.Element)):
        for name in element["ids"]:
            if name.startswith("module-"):
                position = element.parent.index(element)
                element.parent.insert(position, nodes.target(refid=name))
    for block in document.findall(nodes.literal_block):
        if block.get("language") == "default":
            block["language"] = "python"


def setup(app: Sphinx) -> None:
    """Register the transform."""
    app.connect("doctree-resolved", _simplify)
