"""Assigns the options on the command line to each of several ``--issuer`` providers.

Options before the first ``--issuer``, variables and files apply to all. Each provider's own options
follow its ``--issuer``.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from ztransport._errors import ConfigurationError

if TYPE_CHECKING:
    from ztransport.cli._settings import Settings

Options: TypeAlias = list[tuple[str, object]]

AUDIENCES: Final = ("audience", "without_audience")

_FORM: Final = "write --issuer A --audience a --issuer B --audience b"


def each_issuer(settings: Settings) -> list[Settings]:
    """Return the settings of each provider. Raises `ConfigurationError` if that is ambiguous."""
    if len(settings.values_of("issuer")) < 2:
        return [settings]
    shared: Options = []
    groups: dict[object, Options] = {}
    current = shared
    for name, value in settings.order:
        if name == "issuer":
            current = groups.setdefault(value, [])
        elif settings.table[name].leader == "issuer":
            current.append((name, value))
    _check(settings, shared, groups, current)
    for options in (shared, *groups.values()):
        settings.warn_of_repeats(options)
    return [_for_one(settings, shared, [("issuer", url), *own]) for url, own in groups.items()]


def _check(
    settings: Settings, shared: Options, groups: dict[object, Options], last: Options
) -> None:
    if any(name in AUDIENCES for name, _ in shared) or settings.without_options.keys() & AUDIENCES:
        raise ConfigurationError(f"with several issuers, no audience is for all of them: {_FORM}")
    for options in groups.values():
        if not any(name in AUDIENCES and value for name, value in options):
            raise ConfigurationError(f"each of several issuers needs its own audience: {_FORM}")
    end = max(place for place, (name, _) in enumerate(last) if name in AUDIENCES)
    for name, _ in last[end + 1 :]:
        # An option after the last issuer's --audience could be meant for that issuer or for all. It
        # is unambiguous only if every issuer has its own value of it.
        if not all(name in dict(options) for options in groups.values()):
            raise ConfigurationError(
                f"{settings.table[name].flag} at the end could be for the last issuer or for all: "
                "put it before that issuer's --audience, or before the first --issuer"
            )


def _for_one(settings: Settings, shared: Options, own: Options) -> Settings:
    one = copy.copy(settings)
    common = {
        name: settings.given[name] for name in settings.given if not settings.table[name].leader
    }
    one.given = settings.without_options | common
    for options in (shared, own):
        for name in dict(options):
            value = _value(settings, name, [value for key, value in options if key == name])
            if name == "required_claim":  # an issuer's own required claims add to the shared ones
                value = tuple(dict.fromkeys((*one.given.get(name, ()), *value)))
            one.given[name] = value
    return one


def _value(settings: Settings, name: str, values: list[object]) -> Any:
    setting = settings.table[name]
    return setting.parse(values if setting.many else values[-1], setting.flag)
