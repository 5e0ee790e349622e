"""Authorization by an allow list: a call is denied unless a rule allows it.

A file of rules is TOML:

    [[allow]]
    callers = "billing-*"
    calls = ["CreateProcessInstance", "PublishMessage"]
    tenants = "billing"

Each field is a pattern or a list of patterns, in which ``*`` matches anything. A rule allows a call
if all its fields match. It names ``calls``, and ``callers``, ``groups``, ``roles`` or ``scopes``;
``resources``, ``tenants``, ``physical_tenants``, ``sources`` and ``issuers`` narrow it.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import ztransport as zt
from ztransport._base.checks import check_flag
from ztransport._base.public import public
from ztransport._errors import error_reply
from ztransport._formats.files import check_path
from ztransport.edge import zeebe
from ztransport.edge._access import origins
from ztransport.edge._access.grants import RESOURCE_LENGTH_MAX, Table
from ztransport.edge._access.rules import (
    ANYBODY,
    Rule,
    UnknownJobsWarning,
    read,
    warn,
    warn_of_missing_logins,
)
from ztransport.edge._calls import ANONYMOUS, Call, Caller, Proceed, PublicCaller
from ztransport.edge._credentials import LOGINS, Logins
from ztransport.edge._revocation import Guard
from ztransport.edge._watched import Watched
from ztransport.grpc import Status

_Check = Callable[[object, tuple[Rule, ...]], None]

__all__ = ["ANYBODY", "Access", "Rule", "read"]

_logger = logging.getLogger("ztransport.edge")


@public("ztransport.edge")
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
        self._file: Watched[tuple[Rule, ...]] | None = None
        self._place: object = "Access"
        self._logins = self._last_seen_logins = Logins()
        self._checks: dict[str, _Check] = {}
        """The validations that depend on the edge's settings. They run again at each reload."""
        if isinstance(rules, str | os.PathLike):
            check_path("rules", rules)
            # No reference to `self`: the file of a discarded `Access` must not stay watched.
            self._file = Watched(Path(rules), partial(_read, rules, self._checks.values()))
            self._place = rules
            self._table = Table(self._file.content, self._logins)
        else:
            self._table = Table(_given(rules), self._logins)
        self._watched_files = [self._file] if self._file else []

    async def __call__(self, call: Call, proceed: Proceed) -> bytes:
        """Continue a call, or raise `Rejected`."""
        return await self._intercept(call, proceed)

    def _intercept(self, call: Call, proceed: Proceed) -> Awaitable[bytes]:
        # Copy the call's fields now. A stream's permission is checked again periodically, and later
        # interceptors may have changed the call by then.
        arguments = (
            call.caller,
            call.method,
            call.resource,
            call.tenants,
            call.denial,
            call.physical_tenant,
        )
        call.details.update(self._decide(*arguments))
        if call.stream is None or self._file is None or not self._enforce:
            return proceed(call)
        check = partial(self.require, *arguments)
        if call.is_guarded:
            call.checks += (check,)
            return proceed(call)
        return Guard(check).run(call, proceed)

    def expect_unknown_jobs(self) -> None:
        """Warn, now and at each reload, about rules that cannot match a job of unknown type."""
        self._add_check("jobs", UnknownJobsWarning())

    def _expect_logins(self, logins: Logins, *, is_complete: bool) -> None:
        """Tell the rules how an edge's clients can log in, and check them against that.

        Raises `ConfigurationError` for a rule whose names are ambiguous with these logins.
        """
        logins = logins.joined(self._logins)  # Several edges may share the rules.
        self._add_check("origins", partial(origins.check, logins=logins, enforce=self._enforce))
        self._logins, self._table = logins, Table(self._table.rules, logins)
        if is_complete:
            self._add_check("logins", partial(warn_of_missing_logins, logins=logins))

    def _add_check(self, name: str, check: _Check) -> None:
        check(self._place, self._current().rules)
        self._checks[name] = check

    def require(
        self,
        caller: Caller,
        method: str,
        resource: str,
        tenants: Sequence[str] = (),
        denial: zt.Rejected | None = None,
        physical_tenant: str = "",
    ) -> None:
        """Raise `Rejected` unless the rules allow a call for each of its tenants."""
        self._decide(caller, method, resource, tenants, denial, physical_tenant)

    def _decide(
        self,
        caller: Caller,
        method: str,
        resource: str,
        tenants: Sequence[str],
        denial: zt.Rejected | None,
        physical_tenant: str,
    ) -> Mapping[str, object]:
        """Check a call as `require` does, and return the decision's audit fields."""
        table, numbers = self._current(), []
        for tenant in tenants or ("",):
            if number := table.find(caller, method, resource, tenant, physical_tenant):
                numbers.append(number)
                continue
            if table.find(caller, method, None, "", physical_tenant):
                refusal = denial or _refusal(caller, method, resource, tenant, physical_tenant)
            else:
                refusal = _refusal(caller, method, "", "", physical_tenant)
            if self._enforce:
                raise refusal
            _logger.warning("would be refused: %s", refusal.text)
            return {"would_refuse": refusal.text}
        return table.described(numbers)

    def may_try(self, caller: Caller, method: str, physical_tenant: str = "") -> bool:
        """Whether the caller may use the method on any resource at all.

        Only such callers may learn a job's type, for example from an error message.
        """
        return not self._enforce or self.allows(caller, method, None, "", physical_tenant)

    def allows(
        self,
        caller: Caller,
        method: str,
        resource: str | None = "",
        tenant: str = "",
        physical_tenant: str = "",
    ) -> bool:
        """Whether a rule allows a call. A ``resource`` of `None` means any resource and tenant."""
        return self._current().find(caller, method, resource, tenant, physical_tenant) > 0

    def _anonymise_unless_named(self, call: Call) -> None:
        """Make the call of a public CA's client anonymous, unless a rule for the method names it.

        Later interceptors and the upstream then get no name that they might rely on. If anonymous
        calls are refused too, the client keeps its name, so that the refusal can explain the cause.
        """
        method, physical_tenant = call.method, call.physical_tenant
        is_named = self.allows(call.caller, method, None, "", physical_tenant)
        if not is_named and self.may_try(ANONYMOUS, method, physical_tenant):
            call.details["claimed"], call.caller = call.caller.name, ANONYMOUS

    def _tenants_of(self, call: Call, resource: str) -> list[str] | None:
        """Return the tenants that the rules grant for a call; `None` if it is not restricted."""
        if not self._enforce:
            return None
        return self._current().tenants(call.caller, call.method, resource, call.physical_tenant)

    def _learn_logins(self, logins: Logins) -> None:
        """Apply the rules to the logins of the running call's edge.

        The edge cannot call `_expect_logins` if a program's own interceptor wraps this object.
        """
        self._last_seen_logins = logins
        if (joined := logins.joined(self._logins)) != self._logins:
            self._logins, self._table = joined, Table(self._table.rules, joined)
            # An ambiguous rule is only logged here, because the edge is already running. Such a
            # rule matches nobody.
            self._add_check("origins", partial(origins.check, logins=joined, enforce=False))

    def _current(self) -> Table:
        if (logins := LOGINS.get()) != self._last_seen_logins:
            self._learn_logins(logins)
        if self._file is not None:
            self._file.look()
            if self._file.content is not self._table.rules:
                self._table = Table(self._file.content, self._logins)
        return self._table


def _read(place: object, checks: Iterable[_Check], file: Path) -> tuple[Rule, ...]:
    rules = read(file)
    for check in checks:
        check(place, rules)
    return rules


def _given(rules: object) -> tuple[Rule, ...]:
    found: tuple[Any, ...] = tuple(rules) if isinstance(rules, Iterable) else (rules,)
    if not all(isinstance(rule, Rule) for rule in found):
        raise zt.ConfigurationError("rules must be the path of a file, or a tuple of Rule")
    warn("Access", found)
    return found


def _refusal(
    caller: Caller, method: str, resource: str, tenant: str, physical_tenant: str
) -> zt.Rejected:
    name, resource = method.rpartition("/")[2], resource[:RESOURCE_LENGTH_MAX]
    subject = f"{name} for {resource!r}" if resource else name
    if tenant not in ("", zeebe.DEFAULT_TENANT):
        subject += f" in the tenant {tenant[:RESOURCE_LENGTH_MAX]!r}"
    if physical_tenant:
        subject += f" in the physical tenant {physical_tenant[:RESOURCE_LENGTH_MAX]!r}"
    if caller.kind == "anonymous":
        text = f"{subject} needs credentials, and this call has none: send a token or a password"
        return error_reply(Status.UNAUTHENTICATED, f"{text}, or use a client certificate")
    text = f"{caller.name} may not call {subject}: no rule of the edge allows it"
    if isinstance(caller, PublicCaller):
        text += ". Its certificate is from a public CA, so a rule must name it or its domain"
    return error_reply(Status.PERMISSION_DENIED, text)
