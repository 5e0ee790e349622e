"""Traces a rise in CPU time to the user's functions, and to the libraries that have changed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence

from ztransport_bench.analysis import profile_growth
from ztransport_bench.analysis.profile_growth import Round
from ztransport_bench.host.profiler import Owner

REST = "<rest of the server>"


def grown_functions(rounds: Sequence[Round], *rise: float) -> list[str]:
    """Name the user's functions that grew, with their libraries. `rise` is as for `grown`."""
    return profile_growth.find_grown_functions(_grouped(rounds, lambda one: one.function), *rise)


def grown_libraries(rounds: Sequence[Round], *rise: float) -> Iterator[Owner]:
    """Yield each library that grew, with its function that grew most and that function's caller."""
    # All other time competes, so that work which has only moved into a library cancels out.
    grouped = _grouped(rounds, lambda one: one.distribution or one.function or REST)
    for name in profile_growth.find_grown_functions(grouped, *rise):
        if added_s := _added_s(rounds, name):
            # A new release may have moved a function to another module.
            added_s = _greatest(added_s, lambda one: one.inner.partition(":")[2])
            added_s = _greatest(added_s, lambda one: one.function)
            yield max(added_s, key=added_s.__getitem__)


def at_equal_use(rounds: Sequence[Round], entries: Sequence[Mapping[str, int]]) -> list[Round]:
    """Raise the earlier libraries' times to the number of calls that the new code makes to them."""
    now, was = entries
    factors = {entry: max(1, now.get(entry, 0) / calls) for entry, calls in was.items()}
    return [
        [new, {name: old[name] * factors.get(Owner.parsed(name).entry, 1) for name in old}]
        for new, old in rounds
    ]


def _grouped(rounds: Sequence[Round], group: Callable[[Owner], str]) -> list[Round]:
    """Add up the seconds of each group of owners, and drop the owners without a group."""

    def side(seconds: Mapping[str, float]) -> Mapping[str, float]:
        totals = defaultdict[str, float](float)
        for name, spent_s in seconds.items():
            totals[group(Owner.parsed(name))] += spent_s
        totals.pop("", None)
        return totals

    return [[*map(side, sides)] for sides in rounds]


def _added_s(rounds: Sequence[Round], library: str) -> dict[Owner, float]:
    added_s = defaultdict[Owner, float](float)
    for new, old in rounds:
        for name in {*new, *old}:
            if (owner := Owner.parsed(name)).distribution == library:
                added_s[owner] += new.get(name, 0.0) - old.get(name, 0.0)
    return added_s


def _greatest(added_s: Mapping[Owner, float], group: Callable[[Owner], str]) -> dict[Owner, float]:
    """Keep the group of owners that added most."""
    totals = defaultdict[str, float](float)
    for owner, seconds in added_s.items():
        totals[group(owner)] += seconds
    greatest = max(totals, key=totals.__getitem__)
    return {owner: seconds for owner, seconds in added_s.items() if group(owner) == greatest}
