"""Says for how many requests on a connection a server's own TLS wins, and for how many a proxy."""

from __future__ import annotations

from ztransport_bench.report.format import words
from ztransport_bench.stats import statistics as st
from ztransport_bench.stats.break_even import BreakEven
from ztransport_bench.verdict.judged import Judged


def with_break_evens(verdict: str, judged: Judged) -> str:
    """Qualify the verdict on kept connections. Its sentence goes if these say the same."""
    evidence = judged.evidence
    sweep = evidence.sweep
    if not (qualifies(judged) and sweep.stated):
        return verdict
    is_at_rate = evidence.rate == sweep.stated.rate
    texts = [f"On kept connections, {verdict[0].lower()}{verdict[1:]}"]
    for own, found in evidence.break_evens.items():
        if not found.has_verdict:
            continue
        first, *others = _clauses(found, sweep.tls_owner)
        if own == st.MTLS and st.TLS in sweep.variants:
            first = f"with client certificates, {first}"
        if not is_at_rate:
            first = f"at {sweep.stated.rate:,.0f} requests a second, {first}"
        elif judged.recommended == (found.kept,):
            del texts[0]
        texts += [f"{words.capitalised(clause)}." for clause in (first, *others)]
    return " ".join(texts)


def qualifies(judged: Judged) -> bool:
    """Whether the verdict speaks of the requests on a connection.

    One from the closed loop does so even if the rate has too few usable blocks for a break-even.
    """
    evidence = judged.evidence
    is_chosen = evidence.choice.has_verdict
    return any(found.has_verdict or is_chosen for found in evidence.break_evens.values())


def _clauses(found: BreakEven, tls_owner: str) -> list[str]:
    kept = found.kept and words.named(found.kept, tls_owner)
    new = found.new and words.named(found.new, tls_owner)
    if not (kept or new):
        return ["the run finds no winner with kept connections, or with new ones"]
    if found.is_uniform:
        return [f"use {kept}, however many requests a connection carries"]
    if not kept:
        return [f"use {new} if a connection carries {_at_most(found.low)} on average"]
    condition = "connections stay open"
    if found.high:
        condition = f"a connection carries at least {found.high:,} requests on average"
    clauses = [f"use {kept} if {condition}"]
    if not new:
        return [*clauses, "with fewer requests, the run cannot tell"]
    clauses.append(f"use {new} for {_at_most(found.low)}")
    if None in found.winners:
        clauses.append("between those, the run cannot tell")
    return clauses


def _at_most(count: int | None) -> str:
    return "a single request" if count == 1 else f"up to {count:,} requests"
