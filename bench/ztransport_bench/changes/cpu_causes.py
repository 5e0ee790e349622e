"""Traces a rise in CPU time to the user's functions, and to the libraries that have changed."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence

from ztransport_bench.changes import profile_growth
from ztransport_bench.changes.profile_growth import Round
from ztransport_bench.host.profiler import Owner

REST = "<rest of the server>"


def grown_functions(
    rounds: Sequence[Round], messages: float, before_us: float, now_us: float
) -> list[str]:
    """Name the user's functions that grew, counting the time of the libraries that they call.

    `before_us` and `now_us` are the measured CPU times for each of the profiles' `messages`.
    """
    by_function = _group_rounds(rounds, lambda owner: owner.function)
    return profile_growth.find_grown_functions(by_function, messages, before_us, now_us)


def grown_libraries(
    rounds: Sequence[Round], messages: float, before_us: float, now_us: float
) -> Iterator[Owner]:
    """Yield each library that grew, with its function that grew most and that function's caller."""
    # The time outside libraries is kept, so that work which has only moved into one cancels out.
    by_library = _group_rounds(rounds, lambda owner: owner.distribution or owner.function or REST)
    for name in profile_growth.find_grown_functions(by_library, messages, before_us, now_us):
        added_s = _added_s_by_owner(rounds, name)
        if not added_s:  # The name is not that of a library.
            continue
        # A new release may have moved a function to another module, so the module is ignored.
        added_s = _keep_largest_group(added_s, lambda owner: owner.inner.partition(":")[2])
        added_s = _keep_largest_group(added_s, lambda owner: owner.function)
        yield max(added_s, key=added_s.__getitem__)


def at_equal_use(rounds: Sequence[Round], entries: Sequence[Mapping[str, int]]) -> list[Round]:
    """Scale the earlier libraries' times up to the number of calls that the new code makes.

    A library is then not blamed for being called more often. `entries` counts the calls of each
    library's entry point: in the new code, and in the earlier.
    """
    new_calls, old_calls = entries
    factors = {entry: max(1, new_calls.get(entry, 0) / calls) for entry, calls in old_calls.items()}
    scaled_rounds: list[Round] = []
    for new, old in rounds:
        scaled_old = {name: old[name] * factors.get(Owner.parsed(name).entry, 1) for name in old}
        scaled_rounds.append([new, scaled_old])
    return scaled_rounds


def _group_rounds(rounds: Sequence[Round], group: Callable[[Owner], str]) -> list[Round]:
    """Add up the seconds of each group of owners, and drop the owners without a group."""

    def add_up(profile: Mapping[str, float]) -> Mapping[str, float]:
        totals = defaultdict[str, float](float)
        for name, spent_s in profile.items():
            totals[group(Owner.parsed(name))] += spent_s
        totals.pop("", None)
        return totals

    return [[add_up(new), add_up(old)] for new, old in rounds]


def _added_s_by_owner(rounds: Sequence[Round], library: str) -> dict[Owner, float]:
    """Return the seconds that each owner within a library has added, in all rounds."""
    added_s = defaultdict[Owner, float](float)
    for new, old in rounds:
        for name in {*new, *old}:
            owner = Owner.parsed(name)
            if owner.distribution == library:
                added_s[owner] += new.get(name, 0.0) - old.get(name, 0.0)
    return added_s


def _keep_largest_group(
    added_s: Mapping[Owner, float], group: Callable[[Owner], str]
) -> dict[Owner, float]:
    """Keep the group of owners that added most."""
    totals = defaultdict[str, float](float)
    for owner, seconds in added_s.items():
        totals[group(owner)] += seconds
    largest = max(totals, key=totals.__getitem__)
    return {owner: seconds for owner, seconds in added_s.items() if group(owner) == largest}
