"""Assigns the options on the command line to each of several ``--issuer`` providers.

Options before the first ``--issuer``, variables and files apply to all. Each provider's own options
follow its ``--issuer``. An issuer given twice, each time with an audience, has two option sets,
which share what describes the provider's keys.
"""

from __future__ import annotations

import copy
import logging
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from ztransport._errors import ConfigurationError

if TYPE_CHECKING:
    from ztransport.cli._settings import Settings

Options: TypeAlias = list[tuple[str, object]]

AUDIENCES: Final = ("audience", "without_audience")

_KEYS: Final = (
    "jwks_url",
    "issuer_trust",
    "issuer_allow_http",
    "issuer_timeout",
    "token_algorithm",
)
"""Options that describe a provider's signing keys, which are the same for all its audiences."""

_FORM: Final = "write --issuer A --audience a --issuer B --audience b"

_logger = logging.getLogger("ztransport")


def each_issuer(settings: Settings) -> list[Settings]:
    """Return the settings of each provider. Raises `ConfigurationError` if that is ambiguous."""
    shared, groups = _split(settings)
    if len(groups) < 2:
        if len(settings.values_of("issuer")) > 1:
            settings.warn_of_repeats([*shared, *groups[0]])
        return [settings]
    _check(settings, shared, groups)
    for options in (shared, *groups):
        settings.warn_of_repeats(options)
    groups = [_completed(own, groups) for own in groups]
    _warn_of_differences(settings, groups)
    return [_settings_of_issuer(settings, shared, own) for own in groups]


def _split(settings: Settings) -> tuple[Options, list[Options]]:
    """Return the options for all providers, and those of each, which begin with its issuer."""
    parts: list[Options] = [[]]
    for name, value in settings.order:
        if name == "issuer":
            parts.append([])
        if settings.table[name].leader == "issuer":
            parts[-1].append((name, value))
    groups: list[Options] = []
    for own in parts[1:]:
        earlier = next((group for group in reversed(groups) if group[0] == own[0]), None)
        if earlier is None or (_has_audience(earlier) and _has_audience(own)):
            groups.append(own)
        else:  # options without an audience cannot stand alone
            earlier.extend(own[1:])
    return parts[0], groups


def _has_audience(options: Options) -> bool:
    return any(name in AUDIENCES and value for name, value in options)


def _check(settings: Settings, shared: Options, groups: list[Options]) -> None:
    if any(name in AUDIENCES for name, _ in shared) or settings.without_options.keys() & AUDIENCES:
        raise ConfigurationError(f"with several issuers, no audience is for all of them: {_FORM}")
    if not all(map(_has_audience, groups)):
        raise ConfigurationError(f"each of several issuers needs its own audience: {_FORM}")
    for own in groups:
        for name in dict(_after_audience(own)):
            # An option after an issuer's --audience could be meant for that issuer, for the next or
            # for all. It is unambiguous only if every issuer has its own value of it.
            having = {options[0] for options in groups if name in dict(options)}
            if all(options[0] in having for options in groups):
                continue
            flag = settings.table[name].flag
            remedy = "put it before that issuer's --audience, or before the first --issuer"
            if own is groups[-1]:
                raise ConfigurationError(
                    f"{flag} at the end could be for the last issuer or for all: {remedy}"
                )
            _logger.warning(
                "%s between two issuers applies only to %s: %s", flag, own[0][1], remedy
            )


def _after_audience(options: Options) -> Options:
    end = max(place for place, (name, _) in enumerate(options) if name in AUDIENCES)
    return options[end + 1 :]


def _completed(own: Options, groups: list[Options]) -> Options:
    """Add the options of its issuer's other sets that a set lacks, and that cannot be theirs alone.

    Besides `_KEYS`, those are required claims at the end of the command line. They could be meant
    for the last set or for all, and the second reading fails closed.
    """
    found = [
        option for other in groups if other[0] == own[0] for option in other if option[0] in _KEYS
    ]
    if groups[-1][0] == own[0]:
        found += [option for option in _after_audience(groups[-1]) if option[0] == "required_claim"]
    return [*own, *(option for option in found if option[0] not in dict(own))]


def _warn_of_differences(settings: Settings, groups: list[Options]) -> None:
    """Warn about each option that only some sets of an issuer have: it may be meant for all."""
    for issuer, name in dict.fromkeys((own[0], name) for own in groups for name, _ in own):
        is_missing = any(own[0] == issuer and name not in dict(own) for own in groups)
        if is_missing and name not in AUDIENCES:
            text = "%s applies only to some audiences of %s: repeat it if the others need it"
            _logger.warning(text, settings.table[name].flag, issuer[1])


def _settings_of_issuer(settings: Settings, shared: Options, own: Options) -> Settings:
    copied = copy.copy(settings)
    common = {
        name: settings.given[name] for name in settings.given if not settings.table[name].leader
    }
    copied.given = settings.without_options | common
    for options in (shared, own):
        for name in dict(options):
            value = _value(settings, name, [value for key, value in options if key == name])
            if name == "required_claim":  # an issuer's own required claims add to the shared ones
                value = tuple(dict.fromkeys((*copied.given.get(name, ()), *value)))
            copied.given[name] = value
    return copied


def _value(settings: Settings, name: str, values: list[object]) -> Any:
    setting = settings.table[name]
    return setting.parse(values if setting.many else values[-1], setting.flag)
