"""Soft assertions for stress tests, which measure several things before they pass or fail."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Finding:
    """A measurement, its limit, and whether it met it. `figures` go only to the JSON report."""

    what: str
    measured: str = ""
    bound: str = ""
    met: bool = True
    figures: dict[str, object] = field(default_factory=dict)
    is_count: bool = True
    """Whether the bound holds at any scale and on a busy machine, unlike one of time or memory."""

    def fails(self, is_full_scale: bool) -> bool:
        return not self.met and (self.is_count or is_full_scale)

    def __str__(self) -> str:
        measured = f": {self.measured}" if self.measured else ""
        bound = f" (required: {self.bound})" if self.bound else ""
        return self.what + measured + bound


def markdown(*rows: Sequence[object]) -> str:
    """Format a Markdown table whose first row is the header. Figures are aligned right."""
    header, *body = ("| " + " | ".join(map(str, row)) + " |" for row in rows)
    return "\n".join([header, "|---|" + "---:|" * (len(rows[0]) - 1), *body])


class Checks:
    """Collects and prints findings. A test with the fixture `checks` fails if one is not met."""

    def __init__(self) -> None:
        self.findings: list[Finding] = []

    def add(self, *findings: Finding) -> None:
        for finding in findings:
            print(f"  {finding}" if finding.met else f"  MISSED: {finding}", flush=True)
            self.findings.append(finding)

    def note(self, text: str) -> None:
        """Report a measurement that has no bound."""
        self.add(Finding(text))

    def table(self, mark: str, table: str, caption: str, **raw: object) -> None:
        """Report a Markdown table for `make figures` to copy to the mark `<!-- MARK: … -->`.

        `raw` holds the measurements behind the table. Tests that name the same mark add rows.
        """
        self.add(Finding(f"\n{table}", figures={"mark": mark, "caption": caption, **raw}))

    def check(self, text: str, met: object) -> None:
        self.add(Finding(text, met=bool(met)))

    def at_most(self, what: str, value: float, limit: float, unit: str) -> None:
        """Bound a measurement. Only the full scale enforces that."""
        bound = f"at most {limit:,.4g}"
        self.add(Finding(what, f"{value:,.4g} {unit}", bound, value <= limit, is_count=False))

    def at_least(self, what: str, value: float, limit: float, unit: str) -> None:
        """Like `at_most`."""
        bound = f"at least {limit:,.4g}"
        self.add(Finding(what, f"{value:,.4g} {unit}", bound, value >= limit, is_count=False))

    def exactly(self, what: str, value: object, expected: object) -> None:
        self.add(Finding(what, str(value), str(expected), value == expected))

    def counted(self, counts: Counter[str], **minimums: int) -> None:
        """Check that each named counter has reached its minimum."""
        for name, least in minimums.items():
            self.add(Finding(name, str(counts[name]), f"at least {least}", counts[name] >= least))
