"""Renders the tables of metrics and of result columns, from their definitions."""

from collections.abc import Iterable, Iterator, Sequence

from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from ztransport import metrics
from ztransport.cli import _edge_service
from ztransport_bench.report import export

SECTIONS = {
    "Nodes": "",
    "Peers": "peer_",
    "Groups": "group_",
    "TLS": ("certificate_", "revocation_", "tls_"),
    "Membership": ("member", "gossip_", "key_"),
    "gRPC": "grpc_",
    "Brokers": "broker_",
    "The edge": "edge_",
}
"""The prefixes of each section's metrics. The last match wins."""


def _table(head: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table in reStructuredText. Cells mark code as Markdown does."""
    lines = ["   * - " + "\n     - ".join(row) for row in (head, *rows)]
    body = "\n".join(lines).replace("`", "``")
    return f".. list-table::\n   :header-rows: 1\n   :width: 100%\n\n{body}\n\n"


def _metrics() -> Iterator[tuple[str, str, str, Sequence[str]]]:
    """Yield the name, type, meaning and labels of each metric."""
    for kind, suffix, described in (
        ("gauge", "", metrics.GAUGES),
        ("counter", "_total", metrics.COUNTERS),
        ("histogram", "", metrics.HISTOGRAMS),
    ):
        yield from ((name + suffix, kind, *rest) for name, rest in described.items())
    for name, rest in _edge_service.METRICS.items():
        yield f"edge_{name}", "counter" if name.endswith("_total") else "gauge", *rest


class MetricTables(SphinxDirective):
    """Inserts all metrics."""

    def run(self) -> list[nodes.Node]:
        """Return one section per subject."""
        self.env.note_reread()
        rows = {title: [] for title in SECTIONS}
        for name, kind, meaning, labels in sorted(_metrics()):
            *_, title = (key for key in SECTIONS if name.startswith(SECTIONS[key]))
            listed = ", ".join(f"`{label}`" for label in labels)
            rows[title].append((f"`ztransport_{name}`", kind, listed, meaning))
        head = ("Metric", "Type", "Labels", "Meaning")
        text = "".join(
            f"{title}\n{'-' * len(title)}\n\n{_table(head, rows[title])}"
            for title in SECTIONS
        )
        return self.parse_text_to_nodes(text, allow_section_headings=True)


class ResultColumns(SphinxDirective):
    """Inserts the columns of the benchmark's results."""

    def run(self) -> list[nodes.Node]:
        """Return the table."""
        self.env.note_reread()
        rows = [(f"`{name}`", text) for name, (_, text) in export._COLUMNS.items()]
        return self.parse_text_to_nodes(_table(("Column", "Meaning"), rows))


def setup(app: Sphinx) -> None:
    """Register the directives."""
    app.add_directive("metric-tables", MetricTables)
    app.add_directive("result-columns", ResultColumns)
