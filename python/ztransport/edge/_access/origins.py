"""Decides from which origins, meaning sources and identity providers, a rule's names may come.

The user ``ada`` of a users file and the ``ada`` of a token may be different people.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING, Final

from ztransport._errors import ConfigurationError
from ztransport.edge._access.rules import ANYBODY, MEMBERSHIPS
from ztransport.edge._credentials import Logins

if TYPE_CHECKING:
    from collections.abc import Iterator

    from ztransport.edge._access.rules import Rule

_logger = logging.getLogger("ztransport.edge")

_RULES_SHOWN_MAX: Final = 10


def narrowed(rules: tuple[Rule, ...], logins: Logins) -> dict[int, frozenset[str]]:
    """Return, by rule number, the only login sources that each ambiguous rule may match.

    A rule is ambiguous if its names could come from several origins, and it lists none of those. It
    then means the users file, or nobody if it cannot mean that.
    """
    found = {}
    for number, rule in enumerate(rules, 1):
        if (origins := _ambiguous_origins(rule, logins)) is not None:
            meant = origins.sources - {"token"} if rule._lists_sources else frozenset({"file"})
            found[number] = meant if "file" in origins.sources else frozenset()
    return found


def check(place: object, rules: tuple[Rule, ...], logins: Logins, *, enforce: bool) -> None:
    """Log the ambiguous rules. With ``enforce``, refuse one that cannot mean the users file."""
    found = narrowed(rules, logins)
    for number in (number for number, sources in found.items() if not sources):
        text = f"{place}, rule {number}: {_ambiguity(rules[number - 1], logins)}"
        if enforce:
            raise ConfigurationError(text)
        _logger.warning("%s", text)
    if local := [number for number, sources in found.items() if sources]:
        numbers = ", ".join(map(str, local[:_RULES_SHOWN_MAX]))
        more = " and more" if len(local) > _RULES_SHOWN_MAX else ""
        text = "%s, rule %s%s: taken to mean the users file, as %s"
        _logger.warning(text, place, numbers, more, _ambiguity(rules[local[0] - 1], logins))


def logins_named_by(rules: tuple[Rule, ...]) -> Logins:
    """Return the sources and issuers that the rules name, as a guess at their edge's logins."""
    issuers = {issuer for rule in rules for issuer in rule.issuers or () if "*" not in issuer}
    sources = {source for rule in rules for source in rule.sources if source != "*"}
    return Logins(frozenset(sources | {"token"} if issuers else sources), frozenset(issuers))


def lacks_origin(rule: Rule) -> bool:
    """Whether a rule has names, but neither ``sources`` nor ``issuers``."""
    return rule.issuers is None and not rule._lists_sources and any(_names(rule))


def _names(rule: Rule) -> Iterator[str]:
    for field in ("callers", *MEMBERSHIPS):
        if "*" not in (patterns := getattr(rule, field) or ()):
            yield from (name for name in patterns if (field, name) != ("callers", ANYBODY))


def _ambiguous_origins(rule: Rule, logins: Logins) -> Logins | None:
    """Return the logins that a rule's names could come from, if it must choose among them."""
    is_for_all = rule._lists_sources and "*" in rule.sources
    if is_for_all or rule.issuers is not None or not any(_names(rule)):
        return None
    sources = logins.sources & {*rule.sources} if rule._lists_sources else logins.sources
    if rule.groups is not None:
        sources &= {"token", "directory"}
    if rule.roles is not None or rule.scopes is not None:
        sources &= {"token"}
    issuers = logins.issuers if "token" in sources else frozenset()
    is_ambiguous = len(issuers) > 1 or (len(sources) > 1 and not rule._lists_sources)
    return Logins(sources, issuers) if is_ambiguous else None


def _ambiguity(rule: Rule, logins: Logins) -> str:
    origins = _ambiguous_origins(rule, logins)
    assert origins is not None
    remedy = "list those that you mean in sources or issuers"
    if rule._lists_sources and len(origins.sources) > 1:
        remedy = "give tokens a rule of their own, with issuers"
    elif origins.sources == {"token"}:
        remedy = "list those that you mean in issuers"
    return (
        f"its names could come from several origins ({origins}): {remedy}, or write "
        'sources = "*" for all'
    )
