"""Access rules: matching, validation, warnings about likely mistakes, and the file format."""

from __future__ import annotations

import difflib
import logging
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from functools import lru_cache
from pathlib import Path
from typing import Any, Final, get_args

import ztransport as zt
from ztransport._base.checks import as_names, as_text, check_flag, check_given
from ztransport._base.public import public
from ztransport._formats.files import TABLE_BYTES_MAX, read_toml
from ztransport.config import check_choice
from ztransport.edge import zeebe
from ztransport.edge._calls import ANONYMOUS, Caller, PublicCaller, Source
from ztransport.edge._credentials import Logins

_logger = logging.getLogger("ztransport.edge")

ANYBODY: Final = "anonymous"

MEMBERSHIPS: Final = ("groups", "roles", "scopes")

_REQUIRED: Final = ("calls", "resources", "sources", "tenants")
_PATTERNS: Final = ("callers", *_REQUIRED, *MEMBERSHIPS, "physical_tenants", "issuers")

SEPARATE_TENANTS: Final = (
    "run a single edge process, or let the gateway check tenants (--forward-credentials)"
)
"""The setups in which no tenant can act on the jobs of another."""

_JOB_METHODS: Final = frozenset(f"{zeebe.SERVICE}/{name}" for name in zeebe.JOB_CALLS)

_FIXED_DOMAIN: Final = re.compile(r"[^*]*|[^:]*\*[^*:]*(\.[^*.:]+){2}|[^*:]+://[^*/]+/.*")
"""A pattern without a wildcard, one that ends in two fixed labels, or a URI with a fixed host."""


class _Omitted(str):
    """Marks the default ``*`` of `Rule.sources`. Only a written ``*`` chooses all login sources."""

    __slots__ = ()


@public("ztransport.edge")
@dataclass(frozen=True, kw_only=True)
class Rule:
    """Allows calls that match all of its fields. A lone string is one pattern."""

    callers: Sequence[str] | None = None
    """Patterns for the caller's name. Only ``anonymous`` matches callers without credentials.

    A certificate of a public CA matches only a pattern with a fixed domain, such as
    ``*.shop.example``, unless the listener grants names itself.
    """
    calls: Sequence[str]
    """Zeebe's calls by name, and any other as ``Service/Method``."""
    resources: Sequence[str] = ("*",)
    """Patterns for the call's resource: a job type, process, message, signal or decision."""
    sources: Sequence[str] = (_Omitted("*"),)
    """How the caller was identified: ``token``, ``certificate``, ``file``, ``directory`` or
    ``proxy``; ``*`` is all. If this and ``issuers`` are omitted at an edge with several ways to log
    in, names mean those of the users file.
    """
    tenants: Sequence[str] = ("*",)
    """Patterns for the tenant. Only ``*`` matches calls that carry no tenant."""
    groups: Sequence[str] | None = None
    """Patterns for groups; the caller must be in one of them."""
    roles: Sequence[str] | None = None
    """Patterns for roles; the caller's token must have one of them."""
    scopes: Sequence[str] | None = None
    """Patterns for OAuth scopes; the caller's token must have one of them."""
    physical_tenants: Sequence[str] | None = None
    """Patterns for the header ``camunda-physical-tenant``; a call without it counts as ``default``.

    If this is not set, a caller whose rules restrict it to certain ``tenants`` may use only
    ``default``, and any other caller may use all.
    """
    issuers: Sequence[str] | None = None
    """Patterns for the identity provider's URL; the caller must have a token of one of them."""
    unknown_jobs: bool = False
    """Also allow calls on jobs that the edge does not know, whatever their type and tenant."""
    name: str | None = None
    """Identifies the rule in the audit log, next to its number, which changes when the file is
    edited.
    """

    def __post_init__(self) -> None:
        """Refuse negated patterns, rules that name no callers, and unknown calls and sources."""
        check_flag("unknown_jobs", self.unknown_jobs)
        if self.name is not None:
            check_given("name", self.name)
        for name in _PATTERNS:
            if (value := getattr(self, name)) is None and name not in _REQUIRED:
                continue
            object.__setattr__(self, name, patterns := as_names(name, value))
            if denials := [text for text in patterns if text.lstrip().startswith("!")]:
                raise zt.ConfigurationError(
                    f"{name}: {denials[0]!r} denies nothing, as rules only grant: "
                    "list what is allowed"
                )
        if self.patterns.keys().isdisjoint(("callers", *MEMBERSHIPS)):
            raise zt.ConfigurationError(
                "a rule must have callers, groups, roles or scopes: add one"
            )
        for source in self.sources:
            check_choice("each of sources", source, (*get_args(Source), "*"))
        for call in self.calls:
            if "/" not in call and not any(_matches(known, call) for known in zeebe.CALLS):
                close = difflib.get_close_matches(call, zeebe.CALLS, 1)
                hint = f"did you mean {close[0]}? " if close else ""
                raise zt.ConfigurationError(
                    f"there is no call {call!r}: {hint}For other services write Service/Method, "
                    f"and for a call of a newer Zeebe {zeebe.SERVICE}/{call}"
                )

    @property
    def patterns(self) -> dict[str, Sequence[str]]:
        """The fields that are set, by name."""
        return {name: value for name in _PATTERNS if (value := getattr(self, name)) is not None}

    @property
    def _lists_sources(self) -> bool:
        return not any(isinstance(source, _Omitted) for source in self.sources)

    @property
    def _has_tenants(self) -> bool:
        return not _matches_any("", self.tenants)

    def allows(
        self,
        caller: Caller,
        method: str,
        resource: str | None,
        tenant: str = "",
        physical_tenant: str = "",
    ) -> bool:
        """Whether this rule allows a call. A ``resource`` of `None` means any resource."""
        return self._is_for(caller) and self._covers(method, resource, tenant, physical_tenant)

    def _covers(self, method: str, resource: str | None, tenant: str, physical_tenant: str) -> bool:
        if self.physical_tenants is None:
            if physical_tenant and "*" not in self.tenants:
                return False
        elif not _matches_any(
            physical_tenant or zeebe.DEFAULT_PHYSICAL_TENANT, self.physical_tenants
        ):
            return False
        if not any(_is_call(pattern, method) for pattern in self.calls):
            return False
        may_be_unknown = self.unknown_jobs and method in _JOB_METHODS
        return resource is None or all(
            (may_be_unknown and not value) or _matches_any(value, patterns)
            for value, patterns in ((resource, self.resources), (tenant, self.tenants))
        )

    def _is_for(self, caller: Caller) -> bool:
        if "*" not in self.sources and caller.source not in self.sources:
            return False
        issuer = caller.issuer
        if self.issuers is not None and not (issuer and _matches_any(issuer, self.issuers)):
            return False
        for name in MEMBERSHIPS:
            patterns, own = getattr(self, name), getattr(caller, name)
            if patterns is not None and not any(_matches_any(held, patterns) for held in own):
                return False
        names = ("*",) if self.callers is None else self.callers
        if caller.kind == "anonymous":
            return ANYBODY in names
        if isinstance(caller, PublicCaller):
            names = [name for name in names if _fixes_domain(name, caller.name)]
        return any(_matches(caller.name, name) for name in names if name != ANYBODY)


def _rule_warnings(rule: Rule) -> Iterator[str]:
    """Yield a warning for each part of a rule that cannot match or is probably a mistake."""
    for name, patterns in rule.patterns.items():
        if not patterns:
            yield f"{name} is empty, so the rule can never match"
        for text in patterns:
            is_list = "," in text and name != "groups"  # a group name may be an LDAP DN
            if not text or text != text.strip() or is_list or (name == "scopes" and " " in text):
                yield f"{name}: {text!r} is compared literally: check it for spaces and commas"
    yield from _origin_warnings(rule)
    if rule.unknown_jobs:
        yield from _unknown_jobs_warnings(rule)
    for call in rule.calls:
        yield from _call_warnings(rule, call)


def _origin_warnings(rule: Rule) -> Iterator[str]:
    if ANYBODY in (rule.callers or ()) and "*" not in rule.sources:
        yield "anonymous callers have no source and can never match: use a rule without sources"
    if rule.issuers and ANYBODY in (rule.callers or ()):
        yield "anonymous callers have no issuer and can never match: use a rule without issuers"
    if rule.issuers and {"*", "token"}.isdisjoint(rule.sources):
        yield "only tokens have an issuer, so the rule can never match: add token to its sources"
    elif rule.issuers and (others := sorted({*rule.sources} - {"*", "token"})):
        yield f"only tokens have an issuer, so {others[0]} can never match: give it its own rule"


def _unknown_jobs_warnings(rule: Rule) -> Iterator[str]:
    if not zeebe_calls(*rule.calls) & zeebe.JOB_CALLS:
        yield "unknown_jobs has no effect: it is for calls on a job, such as CompleteJob"
    if rule._has_tenants:
        yield (
            "unknown_jobs allows calls on the jobs of all tenants that this process has not "
            f"delivered, despite tenants: remove unknown_jobs, and {SEPARATE_TENANTS}"
        )


def _call_warnings(rule: Rule, call: str) -> Iterator[str]:
    if call.count("/") > 1 or call != call.strip("/"):
        yield f"calls: {call!r} can never match: write Service/Method"
        return
    for kind, lacking in ("resource", zeebe.WITHOUT_RESOURCE), ("tenant", zeebe.WITHOUT_TENANT):
        if not _matches_any("", getattr(rule, f"{kind}s")) and zeebe_calls(call) <= lacking:
            remedy = f"a rule without {kind}s would allow it for every {kind}"
            yield f"{call} has no {kind} and can never match: {remedy}"


@lru_cache(1_024)
def zeebe_calls(*patterns: str) -> frozenset[str]:
    """Return the names of the Zeebe gateway methods that match any of the patterns."""
    methods = {name: f"{zeebe.SERVICE}/{name}" for name in zeebe.CALLS}
    return frozenset(name for name in methods if any(_is_call(p, methods[name]) for p in patterns))


class UnknownJobsWarning:
    """Warns about rules that would deny job calls when the edge does not know the job's type."""

    def __init__(self) -> None:
        self._has_explained_tenants = False

    def __call__(self, place: object, rules: tuple[Rule, ...]) -> None:
        """Check a new version of the rules."""
        denials = list(_denials_of_unknown_jobs(rules))
        if not any(rule._has_tenants for rule in rules):
            for number, calls in denials:
                _logger.warning(
                    "%s, rule %d: it denies %s for jobs of unknown type, which were activated "
                    "before the edge restarted or through another edge process: add unknown_jobs "
                    "= true",
                    *(place, number, ", ".join(sorted(calls))),
                )
        elif denials and not self._has_explained_tenants:
            # Such rules are correct for one process, which cannot tell whether it has replicas.
            self._has_explained_tenants = True
            _logger.warning(
                "%s: to separate tenants, this process denies calls on jobs that it has not "
                "delivered. That is correct for a single edge; with replicas or --workers, let the "
                "gateway check tenants (--forward-credentials)",
                place,
            )


def _denials_of_unknown_jobs(rules: tuple[Rule, ...]) -> Iterator[tuple[int, frozenset[str]]]:
    for number, rule in enumerate(rules, 1):
        is_open = rule.unknown_jobs or (_matches_any("", rule.resources) and not rule._has_tenants)
        if not is_open and (calls := zeebe_calls(*rule.calls) & zeebe.JOB_CALLS):
            yield number, calls


def warn_of_missing_logins(place: object, rules: tuple[Rule, ...], logins: Logins) -> None:
    """Warn about the parts of rules that no caller of this edge can match."""
    for number, rule in enumerate(rules, 1):
        for name, pattern in _unmatched(rule, logins):
            text = "%s, rule %d: %s: %r can never match, as this edge has only these logins: %s"
            _logger.warning(text, place, number, name, pattern, logins)


def _unmatched(rule: Rule, logins: Logins) -> Iterator[tuple[str, str]]:
    for pattern in rule.issuers or ():
        if not any(_matches(issuer, pattern) for issuer in logins.issuers):
            yield "issuers", pattern
    yield from (("sources", name) for name in rule.sources if name not in (*logins.sources, "*"))
    for name in MEMBERSHIPS:
        if not logins.issuers and not (name == "groups" and "directory" in logins.sources):
            yield from ((name, pattern) for pattern in getattr(rule, name) or ())


def warn(place: object, rules: tuple[Rule, ...]) -> None:
    """Log the rules that can never match, and those that admit everybody."""
    if not rules:
        _logger.warning("%s has no rules, so it allows no call: add some", place)
    for number, rule in enumerate(rules, 1):
        for problem in _rule_warnings(rule):
            _logger.warning("%s, rule %d: %s", place, number, problem)
        if _admits_everybody(rule):
            text = "it admits everybody, without credentials, to all calls: list callers or calls"
            _logger.warning("%s, rule %d: %s", place, number, text)


def _admits_everybody(rule: Rule) -> bool:
    is_everything = zeebe_calls(*rule.calls) == zeebe.CALLS and "*" in rule.resources
    return is_everything and rule._is_for(ANONYMOUS)


def _fixes_domain(pattern: str, name: str) -> bool:
    """Whether only the owner of a domain can get a public certificate that matches the pattern.

    A fixed beginning is not enough, since anybody can get ``billing-1.evil.example``. Nor is a
    fixed end if the certificate's ``name`` is a URI, whose end is its path.
    """
    return (":" in pattern) == (":" in name) and _FIXED_DOMAIN.fullmatch(pattern) is not None


def _is_call(pattern: str, method: str) -> bool:
    return _matches(method, pattern if "/" in pattern else f"{zeebe.SERVICE}/{pattern}")


def _matches(name: str, pattern: str) -> bool:
    """Whether a name matches a pattern, in which only ``*`` is special."""
    if "*" not in pattern:  # thousands of literal patterns would thrash fnmatch's cache
        return name == pattern
    return fnmatchcase(name, pattern.replace("[", "[[]").replace("?", "[?]"))


def _matches_any(name: str, patterns: Sequence[str]) -> bool:
    return any(_matches(name, pattern) for pattern in patterns)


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
    warn(file, table)
    return table


def _rule(file: Path, number: int, given: dict[str, Any]) -> Rule:
    # Token claims may be numbers or booleans, which rules match as text.
    for name in given.keys() & MEMBERSHIPS:
        value = given[name]
        given[name] = list(map(as_text, value)) if isinstance(value, list) else as_text(value)
    try:
        return Rule(**given)
    except TypeError:
        text = "a rule must have callers (or groups, roles or scopes) and calls, and may have "
        text += "resources, tenants, physical_tenants, sources, issuers, unknown_jobs and name; "
        text += f"this one has {', '.join(given)}"
    except zt.ConfigurationError as error:
        text = error.text
    raise zt.ConfigurationError(f"{file}, rule {number}: {text}")
