"""Who may call what: a table that only grants. What no rule allows is refused.

A file of rules is TOML:

    [[allow]]
    callers = "billing-*"
    calls = ["ActivateJobs", "CompleteJob"]
    resources = "pay"

``callers`` and ``resources`` are names in which ``*`` stands for anything; whoever shows nothing is
``anonymous``, which no other pattern means. ``calls`` are names of Zeebe's calls, or of any other
service as ``shop.Orders/Place``. Without ``resources`` a rule holds for all. With ``sources`` it
holds only for callers from a ``token``, ``certificate``, ``file``, ``directory`` or ``proxy``.
"""

from __future__ import annotations

import difflib
import logging
import os
from collections.abc import Iterable
from dataclasses import dataclass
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
"""Decisions that are remembered."""

RESOURCE_LENGTH_MAX: Final = 256
"""Longer names are not remembered and cut in texts: clients choose them, up to a whole message."""

ANYBODY: Final = "anonymous"

_FIELDS: Final = ("callers", "calls", "resources", "sources")


@dataclass(frozen=True, kw_only=True)
class Rule:
    """Allows some callers some calls on some resources. A lone string is one pattern."""

    callers: Sequence[str]
    calls: Sequence[str]
    resources: Sequence[str] = ("*",)
    sources: Sequence[str] = ("*",)

    def __post_init__(self) -> None:
        """Refuse denials, and calls and sources that do not exist."""
        for name in _FIELDS:
            object.__setattr__(self, name, patterns := as_names(name, getattr(self, name)))
            if denials := [one for one in patterns if one.lstrip().startswith("!")]:
                raise zt.ConfigurationError(
                    f"{name}: {denials[0]!r} denies nothing, as rules only grant: "
                    "list what is allowed"
                )
        for source in self.sources:
            check_choice("each of sources", source, (*get_args(Source), "*"))
        for call in self.calls:
            if "/" not in call and not any(_fits(known, call) for known in zeebe.CALLS):
                close = difflib.get_close_matches(call, zeebe.CALLS, 1)
                hint = f"did you mean {close[0]}?" if close else "other services: Service/Method"
                raise zt.ConfigurationError(f"there is no call {call!r}: {hint}")

    def allows(self, caller: Caller, method: str, resource: str | None) -> bool:
        """Say whether this rule allows a call; with `None`, on any resource at all."""
        return (
            self._means(caller)
            and any(_is_call(pattern, method) for pattern in self.calls)
            and any(resource is None or _fits(resource, pattern) for pattern in self.resources)
        )

    def _means(self, caller: Caller) -> bool:
        if "*" not in self.sources and caller.source not in self.sources:
            return False
        if caller.kind == "anonymous":
            return ANYBODY in self.callers
        return any(_fits(caller.name, name) for name in self.callers if name != ANYBODY)


def _dead_grants(rule: Rule) -> Iterator[str]:
    """Yield the parts of a rule that cannot match, or hardly as they were meant."""
    for name in _FIELDS:
        patterns = getattr(rule, name)
        if not patterns:
            yield f"{name} is empty, so the rule can never match"
        for one in patterns:
            if not one or one != one.strip() or "," in one:
                yield f"{name}: {one!r} is compared literally: check it for spaces and commas"
    if ANYBODY in rule.callers and "*" not in rule.sources:
        yield "anonymous callers have no source and can never match: use a rule without sources"
    needs_resource = not any(_fits("", pattern) for pattern in rule.resources)
    for call in rule.calls:
        known = {name for name in zeebe.CALLS if _is_call(call, f"{zeebe.SERVICE}/{name}")}
        if call.count("/") > 1 or call != call.strip("/"):
            yield f"calls: {call!r} can never match: write Service/Method"
        elif needs_resource and known <= zeebe.WITHOUT_RESOURCE:
            yield f"{call} has no resource and can never match: use a rule without resources"


def _warn(place: object, rules: tuple[Rule, ...]) -> None:
    if not rules:
        _logger.warning("%s has no rules, so it allows no call: add some", place)
    for number, rule in enumerate(rules, 1):
        for problem in _dead_grants(rule):
            _logger.warning("%s, rule %d: %s", place, number, problem)


def _is_call(pattern: str, method: str) -> bool:
    return _fits(method, pattern if "/" in pattern else f"{zeebe.SERVICE}/{pattern}")


def _fits(name: str, pattern: str) -> bool:
    """Say whether a name fits a pattern, in which ``*`` alone has a meaning."""
    return fnmatchcase(name, pattern.replace("[", "[[]").replace("?", "[?]"))


class Access:
    """An interceptor that lets through what the rules allow.

    ``rules`` are a file, which is read again when it changes, or the rules themselves. With
    ``enforce=False`` it refuses nothing and logs what it would refuse. An open stream ends within
    two seconds after its rule is withdrawn.

    Raises `ConfigurationError` for a file that cannot be read or has a mistake. A mistake that
    comes later is logged, and the rules before it stay.
    """

    def __init__(
        self, rules: str | os.PathLike[str] | Iterable[Rule], *, enforce: bool = True
    ) -> None:
        check_flag("enforce", enforce)
        self._enforce = enforce
        self._decisions: dict[tuple[str | None, ...], bool] = {}
        self._file: Watched[tuple[Rule, ...]] | None = None
        self._rules: tuple[Rule, ...] = ()
        if isinstance(rules, str | os.PathLike):
            check_path("rules", rules)
            self._file = Watched(Path(rules), read)
        else:
            self._rules = _given(rules)

    async def __call__(self, call: Call, proceed: Proceed) -> bytes:
        """Let a call go on, or raise `Rejected`."""
        # Later interceptors may change the call.
        asked = call.caller, call.method, call.resource
        try:
            self._require(*asked)
        except zt.Rejected as refusal:
            if self._enforce:
                raise
            _logger.warning("would be refused: %s", refusal.text)
        if call.stream is None or self._file is None or not self._enforce:
            return await proceed(call)
        return await Guard(partial(self._require, *asked)).run(call, proceed)

    def _require(self, caller: Caller, method: str, resource: str) -> None:
        if not self.allows(caller, method, resource):
            raise _refusal(caller, method, resource if self.may_try(caller, method) else "")

    def may_try(self, caller: Caller, method: str) -> bool:
        """Say whether a call could pass for some resource. Others must not learn a job's type."""
        return not self._enforce or self.allows(caller, method, None)

    def allows(self, caller: Caller, method: str, resource: str | None = "") -> bool:
        """Say whether some rule allows a call; with `None`, on any resource at all."""
        if self._file is not None and self._file.look():
            self._decisions.clear()
        asked = (caller.name, caller.kind, caller.source, method, resource)
        if (known := self._decisions.get(asked)) is not None:
            return known
        rules = self._file.content if self._file else self._rules
        found = any(rule.allows(caller, method, resource) for rule in rules)
        if len(resource or "") <= RESOURCE_LENGTH_MAX:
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


def _refusal(caller: Caller, method: str, resource: str) -> zt.Rejected:
    name, resource = method.rpartition("/")[2], resource[:RESOURCE_LENGTH_MAX]
    subject = f"{name} for {resource!r}" if resource else name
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


def _rule(file: Path, number: int, fields: dict[str, Any]) -> Rule:
    try:
        return Rule(**fields)
    except TypeError:
        text = "a rule has callers, calls and perhaps resources and sources"
        text += f"; this one has {', '.join(fields)}"
    except zt.ConfigurationError as error:
        text = error.text
    raise zt.ConfigurationError(f"{file}, rule {number}: {text}")
