"""The sentences that answer each question of the results page, from one workload's figures."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from ztransport_bench.report.format import words
from ztransport_bench.report.text import cpu_costs, recommendation_text
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.statistics import Scene, Summary
from ztransport_bench.stats.sweep import EVERY_HOP, FIRST_HOP, Sweep
from ztransport_bench.verdict.judged import Judged

_OPENINGS = {"": "", EVERY_HOP: "on every hop, ", FIRST_HOP: "on the first hop only, "}


def advice(summary: Summary, judged: Judged) -> str:
    """List the summary's verdicts in bold, each followed by its evidence."""
    parts = recommendation_text.advice_of(summary, judged)
    bullets = []
    for sentences in (parts.main, parts.first_hop):
        if sentences:
            verdict, *evidence = sentences
            bullets.append(" ".join([f"- **{verdict}**", *evidence]))
    return "\n".join(bullets)


def verdict(judged: Judged) -> str:
    """Name the variants to use, in bold."""
    if not judged.recommended:
        return "**No encrypted variant is shown to carry the load.**"
    return f"**{recommendation_text.verdict(judged)}**"


def added_cpu(sweep: Sweep) -> str:
    """State what each main variant adds to plaintext's CPU time, in a sentence for each choice."""
    scene = sweep.stated or sweep.closed
    if scene is None:
        return ""
    sentences: list[str] = []
    for choice, variants in groupby(main_variants(sweep), sweep.choice_of):
        ending = "" if sentences else " to the CPU time"
        if clauses := _clauses(scene, list(variants), ending):
            sentences.append(words.capitalised(f"{_OPENINGS[choice]}{', and '.join(clauses)}."))
    return " ".join(sentences)


def main_variants(sweep: Sweep) -> list[str]:
    """List the encrypted variants that the manual's sentences compare."""
    return [
        variant for variant in sweep.shown if sweep.is_encrypted(variant) and variant != st.MTLS
    ]


def _clauses(scene: Scene, variants: Sequence[str], ending: str) -> list[str]:
    """Give each variant's added CPU time. Only the first clause has the `ending`."""
    clauses: list[str] = []
    for variant in variants:
        percent = cpu_costs.added_percent(scene, variant)
        name = words.named(variant, scene.tls_owner)
        end = "" if clauses else ending
        if percent == words.CANNOT_TELL:
            clauses.append(f"the run cannot tell what {name} adds{end}")
        elif percent:
            clauses.append(f"{name} adds {percent}{end}")
    return clauses
