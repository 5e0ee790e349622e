"""The plans among which `--duration` chooses, from the longest to the shortest.

A long duration first adds blocks, up to 24, and then lengthens them. A short one keeps what the
user has named, and cuts the rest in this order:

- The rates, to a single one.
- The variants, to plaintext, the control, TLS, and one proxy that encrypts the same hops. Mutual
  TLS stays if it has a `--command`.
- The blocks, to six.
- The workloads, to the profile's first.

After that, `run/duration_plan.py` lets several blocks share their processes.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

from ztransport_bench.plan import variants
from ztransport_bench.plan.workloads import SINGLE_RATE, VERDICT_BLOCKS, Profile

BLOCKS = (24, 12, VERDICT_BLOCKS)
"""Beyond the first count, longer windows narrow an interval as much, and keep the record small."""
_WITHOUT_PROXY = (variants.PLAIN, variants.CONTROLS[0], variants.TLS)


def longer_plans(profile: Profile) -> list[Profile]:
    """Return the plans with more blocks than this one."""
    uncapped = profile.with_rows(blocks=None)
    return [replace(uncapped, blocks=count) for count in BLOCKS if count > profile.blocks]


def ever_shorter_plans(
    profile: Profile, *, keeps_variants: bool, keeps_workloads: bool
) -> list[Profile]:
    """Return this plan and ever shorter ones. All have the rates that the user named."""
    plans = [profile]
    for plan in _shorten(profile, keeps_variants=keeps_variants, keeps_workloads=keeps_workloads):
        if keeps_variants and not _has_all_variants(plan):
            continue
        if plan != plans[-1]:
            plans.append(plan)
    return plans


def _shorten(plan: Profile, *, keeps_variants: bool, keeps_workloads: bool) -> Iterator[Profile]:
    """Shorten a plan step by step: its rates, variants, blocks, and at last its workloads."""
    if plan.steps and not plan.targets:
        rate = None if plan.rates else SINGLE_RATE
        plan = replace(plan, sweep=(plan.sweep[0],), latency_rate=rate, closed_factors=(1.0, 1.0))
        yield plan
    if not keeps_variants:
        plan = _with_essential_variants(plan)
        yield plan
    for count in BLOCKS:
        plan = replace(plan, blocks=min(count, plan.blocks))
        yield plan
    if keeps_workloads:
        return
    # The workloads that the summary shows are the last to go, and the first of them stays.
    ranked = sorted(plan.workloads, key=lambda name: plan.row(name).role is None)
    for dropped in reversed(ranked[1:]):
        plan = replace(plan, workloads=tuple(name for name in plan.workloads if name != dropped))
        if not keeps_variants:
            plan = _with_essential_variants(plan)
        yield plan


def _with_essential_variants(plan: Profile) -> Profile:
    """Keep TLS, and a proxy that encrypts the same hops. In a cluster, only the mesh does."""
    kept = list(_WITHOUT_PROXY)
    if plan.custom and plan.custom.commands:  # A command for mutual TLS asks for that variant.
        lacking = plan.custom.variants_without_command
        kept = [name for name in (*kept, variants.MTLS) if name not in lacking]
    if plan.groups - {variants.CLUSTER}:
        kept.append(f"proxy-{variants.TLS}:{variants.AUTO}")
    if variants.CLUSTER in plan.groups:
        kept.append(f"proxy-{variants.SIDECARS}:{variants.AUTO}")
    dropped = [name for name in plan.variants if name not in kept]
    cut_variants = tuple(dict.fromkeys([*plan.cut_variants, *dropped]))
    return replace(plan, variants=tuple(kept), cut_variants=cut_variants, has_one_proxy=True)


def _has_all_variants(plan: Profile) -> bool:
    """Whether each variant still has a workload that it can carry."""
    if plan.targets:
        return True
    for name in plan.variants:
        if not any(variants.carries(name, group) for group in plan.groups):
            return False
    return True
