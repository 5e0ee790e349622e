"""Fills the HTML templates, which the page and a notebook share."""

from __future__ import annotations

import jinja2

from ztransport_bench.report.format import cells, words
from ztransport_bench.report.format.words import Grid
from ztransport_bench.report.tables import summary_tables


def fill_template(name: str, **values: object) -> str:
    """Render the template of this name. All values are escaped."""
    templates = jinja2.Environment(
        loader=jinja2.PackageLoader("ztransport_bench.report"),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
    )
    templates.globals["spans"] = words.spans
    templates.globals["is_group"] = _is_group
    templates.globals["marked_columns"] = _marked_columns
    templates.globals["mark"] = cells.MARK
    return templates.get_template(f"{name}.html.j2").render(values).lstrip()


def _is_group(row: list[str]) -> bool:
    """Whether a row is only the title of the rows below it."""
    return row[0] in summary_tables.GROUP_TITLES.values() and not any(row[1:])


def _marked_columns(grid: Grid) -> set[int]:
    """Return the columns in which every cell needs room for a mark, so that digits line up."""
    columns = set()
    for row in grid.rows:
        for column, cell in enumerate(row[1:], start=1):
            if cell.endswith(cells.MARK):
                columns.add(column)
    return columns
