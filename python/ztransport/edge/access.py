"""Who may call what: a table that only grants. What no rule allows is denied.

A file of rules is TOML:

    [[allow]]
    callers = "billing-*"
    calls = ["CreateProcessInstance", "PublishMessage"]
    tenants = "billing"

Each field is a pattern or a list of patterns, in which ``*`` matches anything. A rule allows a call
if all its fields match. It names ``calls``, and ``callers``, ``groups``, ``roles`` or ``scopes``;
``resources``, ``tenants`` and ``sources`` narrow it.
"""

from __future__ import annotations

import difflib
import logging
import os
from collections.abc import Iterable
from dataclasses import dataclass, fields
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, get_args

import ztransport as zt
from ztransport._checks import as_names, check_flag
from ztransport._formats.files import TABLE_BYTES_MAX, check_path, read_toml
from ztransport.config import check_choice
from ztransport.edge import zeebe
from ztransport.edge.calls import Source
from ztransport.edge.revocation import Guard
from ztransport.edge.watched import Watched
from ztransport.grpc import Status

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from ztransport.edge.calls import Call, Caller, Proceed

_logger = logging.getLogger("ztransport.edge")

DECISIONS_MAX: Final = 16_384
"""Decisions that are cached."""

RESOURCE_LENGTH_MAX: Final = 256
"""Longer names are not cached, and are cut in errors: clients choose them."""

ANYBODY: Final = "anonymous"

_MEMBERSHIPS: Final = ("groups", "roles", "scopes")


@dataclass(frozen=True, kw_only=True)
class Rule:
    """Allows calls that match all of its fields. A lone string is one pattern."""

    callers: Sequence[str] | None = None
    """Names. Only ``anonymous`` matches callers without credentials."""
    calls: Sequence[str]
    """Zeebe's calls by name, and any other as ``Service/Method``."""
    resources: Sequence[str] = ("*",)
    """Job types, processes, messages, signals or decisions."""
    sources: Sequence[str] = ("*",)
    """``token``, ``certificate``, ``file``, ``directory`` or ``proxy``."""
    tenants: Sequence[str] = ("*",)
    """With a narrower pattern, the rule does not match calls that carry no tenant."""
    groups: Sequence[str] | None = None
    """The caller must be in one of them."""
    roles: Sequence[str] | None = None
    """The caller's token must have one of them."""
    scopes: Sequence[str] | None = None
    """The caller's token must have one of them."""

    def __post_init__(self) -> None:
        """Refuse denials, rules for nobody, and calls and sources that do not exist."""
        for field in fields(self):
            name, value = field.name, getattr(self, field.name)
            if value is None and field.default is None:
                continue
            object.__setattr__(self, name, patterns := as_names(name, value))
            if denials := [one for one in patterns if one.lstrip().startswith("!")]:
                raise zt.ConfigurationError(
                    f"{name}: {denials[0]!r} denies nothing, as rules only grant: "
                    "list what is allowed"
                )
        if self.patterns.keys().isdisjoint(("callers", *_MEMBERSHIPS)):
            raise zt.ConfigurationError("a rule has callers, groups, roles or scopes: add one")
        for source in self.sources:
            check_choice("each of sources", source, (*get_args(Source), "*"))
        for call in self.calls:
            if "/" not in call and not any(_fits(known, call) for known in zeebe.CALLS):
                close = difflib.get_close_matches(call, zeebe.CALLS, 1)
                hint = f"did you mean {close[0]}? " if close else ""
                raise zt.ConfigurationError(
                    f"there is no call {call!r}: {hint}For other services write Service/Method, "
                    f"and for a call of a newer Zeebe {zeebe.SERVICE}/{call}"
                )

    @property
    def patterns(self) -> dict[str, Sequence[str]]:
        """The fields that are set, by name."""
        return {name: value for name, value in vars(self).items() if value is not None}

    def allows(self, caller: Caller, method: str, resource: str | None, tenant: str = "") -> bool:
        """Whether this rule allows a call; with `None`, on some resource of some tenant."""
        if not (self._means(caller) and any(_is_call(one, method) for one in self.calls)):
            return False
        return resource is None or (
            _fits_any(resource, self.resources) and _fits_any(tenant, self.tenants)
        )

    def _means(self, caller: Caller) -> bool:
        if "*" not in self.sources and caller.source not in self.sources:
            return False
        for name in _MEMBERSHIPS:
            patterns, own = getattr(self, name), getattr(caller, name)
            if patterns is not None and not any(_fits_any(one, patterns) for one in own):
                return False
        names = ("*",) if self.callers is None else self.callers
        if caller.kind == "anonymous":
            return ANYBODY in names
        return any(_fits(caller.name, name) for name in names if name != ANYBODY)


def _dead_grants(rule: Rule) -> Iterator[str]:
    """Yield the parts of a rule that cannot match, or hardly as they were meant."""
    for name, patterns in rule.patterns.items():
        if not patterns:
            yield f"{name} is empty, so the rule can never match"
        for one in patterns:
            is_list = "," in one and name != "groups"  # a group may be a DN
            if not one or one != one.strip() or is_list or (name == "scopes" and " " in one):
                yield f"{name}: {one!r} is compared literally: check it for spaces and commas"
    if ANYBODY in (rule.callers or ()) and "*" not in rule.sources:
        yield "anonymous callers have no source and can never match: use a rule without sources"
    for call in rule.calls:
        yield from _dead_call(rule, call)


def _dead_call(rule: Rule, call: str) -> Iterator[str]:
    if call.count("/") > 1 or call != call.strip("/"):
        yield f"calls: {call!r} can never match: write Service/Method"
        return
    for kind, lacking in ("resource", zeebe.WITHOUT_RESOURCE), ("tenant", zeebe.WITHOUT_TENANT):
        if not _fits_any("", getattr(rule, f"{kind}s")) and _zeebe_calls(call) <= lacking:
            yield f"{call} has no {kind} and can never match: use a rule without {kind}s"


def _zeebe_calls(*patterns: str) -> set[str]:
    methods = {name: f"{zeebe.SERVICE}/{name}" for name in zeebe.CALLS}
    return {name for name in methods if any(_is_call(one, methods[name]) for one in patterns)}


def _warn_of_unknown_jobs(place: object, rules: tuple[Rule, ...]) -> None:
    for number, rule in enumerate(rules, 1):
        is_open = _fits_any("", rule.resources) and _fits_any("", rule.tenants)
        if not is_open and (calls := _zeebe_calls(*rule.calls) & zeebe.JOB_CALLS):
            _logger.warning(
                "%s, rule %d: it denies %s for jobs of unknown type, which were activated before a "
                "restart or through another edge process: allow these calls in a rule without "
                "resources and tenants, and restrict ActivateJobs by type instead",
                *(place, number, ", ".join(sorted(calls))),
            )


def _warn(place: object, rules: tuple[Rule, ...]) -> None:
    if not rules:
        _logger.warning("%s has no rules, so it allows no call: add some", place)
    for number, rule in enumerate(rules, 1):
        for problem in _dead_grants(rule):
            _logger.warning("%s, rule %d: %s", place, number, problem)


def _is_call(pattern: str, method: str) -> bool:
    return _fits(method, pattern if "/" in pattern else f"{zeebe.SERVICE}/{pattern}")


def _fits(name: str, pattern: str) -> bool:
    """Whether a name matches a pattern, in which only ``*`` is special."""
    return fnmatchcase(name, pattern.replace("[", "[[]").replace("?", "[?]"))


def _fits_any(name: str, patterns: Sequence[str]) -> bool:
    return any(_fits(name, pattern) for pattern in patterns)


class Access:
    """An interceptor that admits what the rules allow.

    ``rules`` are a file, which is reloaded when it changes, or the rules themselves. With
    ``enforce=False`` it denies nothing and logs what it would deny. An open stream ends within two
    seconds after its rule is withdrawn.

    Raises `ConfigurationError` for a file that cannot be read or has a mistake. A later mistake is
    logged, and the previous rules stay in force.
    """

    def __init__(
        self, rules: str | os.PathLike[str] | Iterable[Rule], *, enforce: bool = True
    ) -> None:
        check_flag("enforce", enforce)
        self._enforce = enforce
        self._decisions: dict[tuple[object, ...], bool] = {}
        self._file: Watched[tuple[Rule, ...]] | None = None
        self._place: object = "Access"
        self._expects_unknown_jobs = False
        if isinstance(rules, str | os.PathLike):
            check_path("rules", rules)
            self._file, self._place = Watched(Path(rules), read), rules
            self._rules = self._file.content
        else:
            self._rules = _given(rules)

    async def __call__(self, call: Call, proceed: Proceed) -> bytes:
        """Continue a call, or raise `Rejected`."""
        # Later interceptors may change the call.
        asked = call.caller, call.method, call.resource, call.tenants, call.denial
        self.require(*asked)
        if call.stream is None or self._file is None or not self._enforce:
            return await proceed(call)
        check = partial(self.require, *asked)
        if call.is_guarded:
            call.checks += (check,)
            return await proceed(call)
        return await Guard(check).run(call, proceed)

    def expect_unknown_jobs(self) -> None:
        """Warn, now and at each reload, of rules that need the type of every job."""
        self._expects_unknown_jobs = True
        _warn_of_unknown_jobs(self._place, self._rules)

    def require(
        self,
        caller: Caller,
        method: str,
        resource: str,
        tenants: Sequence[str] = (),
        denial: zt.Rejected | None = None,
    ) -> None:
        """Raise `Rejected` unless the rules allow a call for each of its tenants."""
        for tenant in tenants or ("",):
            if self.allows(caller, method, resource, tenant):
                continue
            if self.allows(caller, method, None):
                refusal = denial or _refusal(caller, method, resource, tenant)
            else:
                refusal = _refusal(caller, method, "", "")
            if self._enforce:
                raise refusal
            _logger.warning("would be refused: %s", refusal.text)
            return

    def may_try(self, caller: Caller, method: str) -> bool:
        """Whether a call could pass for some resource. Others must not learn a job's type."""
        return not self._enforce or self.allows(caller, method, None)

    def allows(
        self, caller: Caller, method: str, resource: str | None = "", tenant: str = ""
    ) -> bool:
        """Whether some rule allows a call; with `None`, on some resource of some tenant."""
        if self._file is not None and self._file.look():
            self._rules = self._file.content
            self._decisions.clear()
            if self._expects_unknown_jobs:
                _warn_of_unknown_jobs(self._place, self._rules)
        who = caller.name, caller.kind, caller.source, caller.groups, caller.roles, caller.scopes
        asked = who, method, resource, tenant
        if (known := self._decisions.get(asked)) is not None:
            return known
        found = any(rule.allows(caller, method, resource, tenant) for rule in self._rules)
        if len(resource or "") + len(tenant) <= RESOURCE_LENGTH_MAX:
            if len(self._decisions) >= DECISIONS_MAX:
                self._decisions.clear()
            self._decisions[asked] = found
        return found


def _given(rules: object) -> tuple[Rule, ...]:
    found: tuple[Any, ...] = tuple(rules) if isinstance(rules, Iterable) else (rules,)
    if not all(isinstance(rule, Rule) for rule in found):
        raise zt.ConfigurationError("rules is the path of a file, or a tuple of Rule")
    _warn("Access", found)
    return found


def _refusal(caller: Caller, method: str, resource: str, tenant: str) -> zt.Rejected:
    name, resource = method.rpartition("/")[2], resource[:RESOURCE_LENGTH_MAX]
    subject = f"{name} for {resource!r}" if resource else name
    if tenant not in ("", zeebe.DEFAULT_TENANT):
        subject += f" in the tenant {tenant[:RESOURCE_LENGTH_MAX]!r}"
    if caller.kind == "anonymous":
        text = f"{subject} needs credentials, and this call has none: send a token or a password"
        return zt.Rejected(Status.UNAUTHENTICATED, f"{text}, or use a client certificate")
    text = f"{caller.name} may not call {subject}: no rule of the edge allows it"
    return zt.Rejected(Status.PERMISSION_DENIED, text)


def read(file: Path) -> tuple[Rule, ...]:
    """Read a file of rules. Raises `ConfigurationError` with the number of a bad one."""
    found = read_toml(file, "it should hold rules", TABLE_BYTES_MAX)
    rules = found.pop("allow", [])
    if found or not isinstance(rules, list) or not all(isinstance(rule, dict) for rule in rules):
        raise zt.ConfigurationError(
            f"{file}: only rules may be in this file: begin each with a line [[allow]], in double "
            "brackets"
        )
    table = tuple(_rule(file, number, rule) for number, rule in enumerate(rules, 1))
    _warn(file, table)
    return table


def _rule(file: Path, number: int, given: dict[str, Any]) -> Rule:
    try:
        return Rule(**given)
    except TypeError:
        text = "a rule has callers (or groups, roles or scopes), calls, and perhaps resources, "
        text += f"tenants and sources; this one has {', '.join(given)}"
    except zt.ConfigurationError as error:
        text = error.text
    raise zt.ConfigurationError(f"{file}, rule {number}: {text}")
