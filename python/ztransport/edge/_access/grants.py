"""An index of access rules by caller, so that a decision reads only that caller's rules."""

from __future__ import annotations

from collections import defaultdict
from typing import TYPE_CHECKING, Final, NamedTuple

from ztransport.edge._access.origins import narrowed
from ztransport.edge._access.rules import ANYBODY, MEMBERSHIPS, zeebe_calls

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from ztransport.edge._access.rules import Rule
    from ztransport.edge._calls import Caller
    from ztransport.edge._credentials import Logins

DECISIONS_MAX: Final = 16_384
"""Limit of the cached decisions, and of the callers whose rules are cached."""

RESOURCE_LENGTH_MAX: Final = 256
"""The longest resource name whose access decision is cached. Clients choose these names, so longer
ones are also truncated in errors.
"""


class _Grants(NamedTuple):
    """One caller's rules, by number."""

    all: dict[int, Rule]
    elsewhere: dict[int, Rule]
    """Those of the caller's rules that also apply to calls for a Zeebe physical tenant other than
    the default.
    """


class Table:
    """Finds the first rule that allows a call. Rules are numbered from 1."""

    def __init__(self, rules: tuple[Rule, ...], logins: Logins) -> None:
        self.rules = rules
        self._narrowed = narrowed(rules, logins)
        self.has_tenants = any(rule._has_tenants for rule in rules)
        self._index: dict[tuple[str, str], list[int]] = defaultdict(list)
        """The index of the rules. The key is a field that names callers, such as "groups", and the
        text before the first ``*`` of one of its patterns. The value lists the numbers of those
        rules.
        """
        for number, rule in enumerate(rules, 1):
            for key in _keys(rule):
                self._index[key].append(number)
        self._lengths = {len(start) for _, start in self._index}
        self._fields: list[dict[str, object]] = [
            {"rule": number} | ({"rule_name": rule.name} if rule.name else {})
            for number, rule in enumerate(rules, 1)
        ]
        self._grants: dict[tuple[object, ...], _Grants] = {}
        self._decisions: dict[tuple[object, ...], int] = {}

    def find(
        self, caller: Caller, method: str, resource: str | None, tenant: str, physical_tenant: str
    ) -> int:
        """Return the number of the rule that allows a call, or 0."""
        key = _cache_key(caller), method, resource, tenant, physical_tenant
        if (known := self._decisions.get(key)) is not None:
            return known
        rules = self._rules_of(caller, physical_tenant).items()
        found = next((number for number, rule in rules if rule._covers(*key[1:])), 0)
        if max(len(text or "") for text in key[1:]) <= RESOURCE_LENGTH_MAX:
            if len(self._decisions) >= DECISIONS_MAX:
                self._decisions.clear()
            self._decisions[key] = found
        return found

    def tenants(
        self, caller: Caller, method: str, resource: str, physical_tenant: str
    ) -> list[str] | None:
        """Return the tenants that the rules name for a caller and call; `None` means all.

        Patterns with a wildcard are left out.
        """
        named = {
            tenant
            for rule in self._rules_of(caller, physical_tenant).values()
            for tenant in rule.tenants
            if rule._covers(method, resource, tenant, physical_tenant)
        }
        return None if "*" in named else sorted(name for name in named if name and "*" not in name)

    def described(self, numbers: Sequence[int]) -> Mapping[str, object]:
        """Return the audit log's fields for the rules that allowed a call's tenants."""
        fields = self._fields[numbers[0] - 1]
        if len(numbers) > 1 and (others := set(numbers) - {numbers[0]}):
            return {**fields, "other_rules": sorted(others)}
        return fields

    def _rules_of(self, caller: Caller, physical_tenant: str) -> dict[int, Rule]:
        if (grants := self._grants.get(key := _cache_key(caller))) is None:
            if len(self._grants) >= DECISIONS_MAX:
                self._grants.clear()
            grants = self._grants[key] = self._look_up(caller)
        return grants.elsewhere if physical_tenant else grants.all

    def _look_up(self, caller: Caller) -> _Grants:
        numbers = {n for n in self._candidates(caller) if self._has_origin(n, caller)}
        candidates = ((n, self.rules[n - 1]) for n in sorted(numbers))
        own = {number: rule for number, rule in candidates if rule._is_for(caller)}
        if not _is_confined(list(own.values())):
            return _Grants(own, own)
        return _Grants(own, {n: rule for n, rule in own.items() if rule.physical_tenants})

    def _has_origin(self, number: int, caller: Caller) -> bool:
        sources = self._narrowed.get(number)
        return sources is None or caller.source in sources or caller.kind == "anonymous"

    def _candidates(self, caller: Caller) -> Iterator[int]:
        names = [("callers", ANYBODY if caller.kind == "anonymous" else caller.name)]
        names += [(field, name) for field in MEMBERSHIPS for name in getattr(caller, field)]
        for field, name in names:
            for start in {name[:length] for length in self._lengths}:
                yield from self._index.get((field, start), ())


def _cache_key(caller: Caller) -> tuple[object, ...]:
    # `Caller` itself will not do, because its equality ignores fields that rules match, such as the
    # groups.
    return (
        type(caller),
        caller.name,
        caller.kind,
        caller.source,
        caller.issuer,
        caller.groups,
        caller.roles,
        caller.scopes,
    )


def _keys(rule: Rule) -> set[tuple[str, str]]:
    """Return the keys under which a rule is indexed: (field, literal prefix of a pattern).

    A caller must match all of the rule's fields, so indexing the most selective one is enough.
    """
    fields = (
        {(field, pattern.partition("*")[0]) for pattern in patterns}
        for field in ("callers", *MEMBERSHIPS)
        if (patterns := getattr(rule, field)) is not None
    )
    return max(fields, key=lambda keys: min((len(start) for _, start in keys), default=0))


def _is_confined(rules: Sequence[Rule]) -> bool:
    """Whether these rules restrict their caller to certain tenants for at least one call.

    Such a caller also has rules without ``tenants``, for calls that carry none, such as
    ``CancelProcessInstance``. Those rules must not give it access to other physical tenants.
    """
    limited: set[str] = set()
    free: set[str] = set()
    for rule in rules:
        if "*" not in rule.tenants:
            limited |= zeebe_calls(*rule.calls)
        elif "*" in rule.resources and rule.physical_tenants is None:
            free |= zeebe_calls(*rule.calls)
    return not limited <= free
