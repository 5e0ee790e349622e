"""Settings that can be given as an option, a ``ZTRANSPORT_*`` variable or a ``--config`` key."""

from __future__ import annotations

import difflib
import inspect
import logging
import os
import re
from collections import Counter
from dataclasses import KW_ONLY, dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import typer

from ztransport._backends import safe_mode
from ztransport._base.checks import as_text
from ztransport._errors import ConfigurationError, redacted
from ztransport._formats.files import check_path, read_text, read_toml
from ztransport._formats.quantities import toml_float
from ztransport._tls.settings import is_pem
from ztransport._zeebe.settings import FALSEHOODS
from ztransport.cli import _values

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from ztransport.cli._output import Output

PREFIX: Final = "ZTRANSPORT_"
OPTIONS: Final = "the command line"
YAML: Final = (".yaml", ".yml")

SECTIONS: Final = ("tls", "limits")
"""The TOML tables and variable prefixes under which settings may be grouped."""

_SECTION: Final = re.compile(rf"^({'|'.join(SECTIONS)})_")
_SECURITY: Final = re.compile(r"^(m?tls|ssl|security)(_|$)")
"""Prefixes that users tend to put before the name of a security setting."""

_SECURITY_SWITCH: Final = re.compile(r"((enable|require|use)_)?(m?tls|ssl|security)(_enabled?)?")
"""Variables such as ``ZTRANSPORT_TLS_ENABLED``, which seem to turn TLS on but are no settings."""

_NOT_SECURITY: Final = re.compile(
    r"cluster|node_id|log_level|listen|advertise|metrics|workers|brokers?|partitions|end_with_stdin"
    r"|subscribers?|retention|live|.*_(max|ms|count|bytes|timeout|grace|hold)"
)
"""Settings that do not affect security. Any other is logged when it is overridden."""

_KEY_EXCHANGE: Final = re.compile(r"(?i)x25519|secp\d|mlkem")

_KUBERNETES: Final = re.compile(r"(^|_)(service_(host|port.*)|port(_\d+_.*)?)$")
"""Variables that Kubernetes sets for a service whose name starts with ``ztransport``."""

_logger = logging.getLogger("ztransport")


@dataclass(frozen=True)
class Setting:
    """One setting of a command."""

    name: str
    kind: _values.Kind
    help: str
    default: Any = None
    _: KW_ONLY
    many: bool = False
    required: bool = False
    field: str = ""
    """The library's name for the setting, if different. Files and variables may use either."""
    leader: str = ""
    """The name of a repeatable setting, such as ``issuer``, that this one belongs to. Each issuer
    can then have its own value of this setting.
    """
    heading: str = "Options"
    """The section of the help in which the option is listed."""

    @property
    def flag(self) -> str:
        """The command-line option, such as ``--node-id``."""
        return f"--{self.name.replace('_', '-')}"

    def parameter(self, *, is_common: bool) -> inspect.Parameter:
        """Return the typer parameter. Typer only collects text, which `parse` then converts.

        Only common options are described by ``--help``, and the others by ``--help-all``.
        """
        notes = ["repeatable"] * self.many + ["must be set"] * self.required
        if self.default is not None:
            values = self.default if self.many else [self.default]
            notes.append(f"default: {', '.join(map(self.kind.show, values))}")
        text = f"{self.help} [{'; '.join(notes)}]" if notes else self.help
        kind: object = list[str] | None if self.many else str | None
        shown: dict[str, Any] = {
            "help": text,
            "rich_help_panel": self.heading,
            "hidden": not is_common,
        }
        option = typer.Option(None, self.flag, metavar=self.kind.metavar, **shown)
        if self.kind is _values.FLAG:
            flags = f"{self.flag}/--no-{self.flag[2:]}"
            kind, option = bool | None, typer.Option(None, flags, **shown)
        return inspect.Parameter(
            self.name, inspect.Parameter.KEYWORD_ONLY, default=option, annotation=kind
        )

    def parse(self, value: object, place: str) -> Any:
        """Convert a value from any source. Raises `ConfigurationError` that names ``place``."""
        try:
            if not self.many:
                return self._parse_one(value)
            if isinstance(value, dict) and self.kind is _values.PAIR:
                value = [f"{name}={_text(as_text(item))}" for name, item in value.items()]
            items = value if isinstance(value, list | tuple) else [value]
            return tuple(map(self._parse_one, items or [""]))
        except ValueError as error:
            raise ConfigurationError(f"{place}: {self.name} {error}") from None

    def replaced(self, old: Any, new: Any, file: str, winner: str) -> None:
        """Let a subclass report that ``winner`` overrides the value from a file."""

    def _parse_one(self, value: object) -> Any:
        if self.kind.parse is str and not isinstance(value, str):
            raise ValueError("must be one string, in quotation marks")
        return self.kind.parse(_text(value))


def under(heading: str, *settings: Setting) -> tuple[Setting, ...]:
    """Return the settings with the heading under which the help lists them."""
    return tuple(replace(setting, heading=heading) for setting in settings)


def _text(value: object) -> str:
    if not isinstance(value, str | int | float):
        raise ValueError("takes a single value here")  # noqa: TRY004
    if not str(value).strip():
        raise ValueError("is empty: give it a value, or leave it out")
    return str(value)


class Worker(NamedTuple):
    """A worker process's own number, and its access to the real standard output."""

    number: int
    output: Output
    """The supervisor's standard output."""


class Settings:
    """A command's resolved settings. Options override variables, which override files.

    ``removed`` has the keys that only the files of earlier releases may still have, each with the
    reason why it is ignored.
    """

    def __init__(
        self,
        table: Sequence[Setting],
        options: Mapping[str, Any],
        order: Sequence[tuple[str, object]] = (),
        removed: Mapping[str, str] | None = None,
    ) -> None:
        self._removed = removed or {}
        self.table = {setting.name: setting for setting in table}
        self._by_key = {setting.field: setting for setting in table if setting.field} | self.table
        self.order = order
        """The command line's options as pairs of name and value, in order and with repeats."""
        self.worker: Worker | None = None
        """This process's identity under ``--workers``; `None` without a supervisor."""
        chosen = self._from_options(options)
        leaders = {setting.leader for setting in table if len(self.values_of(setting.leader)) > 1}
        self._grouped = {setting.name for setting in table if setting.leader in leaders} - leaders
        """The settings that are given separately for each value of a repeated option, such as
        ``--audience`` for each ``--issuer``.
        """
        variables = self._from_environment(chosen)
        files = (variables | chosen).get("config", ())
        for file in files:
            check_path("--config", file)
        self.zeebe_files = [file for file in files if _is_yaml(file)]
        self.given: dict[str, Any] = {}
        """The values that the user has set in any source, by name."""
        self._places: dict[str, str] = {}
        for file in files:
            if file not in self.zeebe_files:
                self._override(self._from_file(file), file)
        self._override(variables, "the environment")
        self.without_options = dict(self.given)
        """The values from variables and files alone, before the command line is applied."""
        self._override(
            {name: chosen[name] for name in chosen if name not in self._grouped}, OPTIONS
        )
        self.given |= chosen
        self.warn_of_repeats(
            [option for option in order if option[0] not in self._grouped | leaders]
        )

    def values_of(self, name: str) -> list[object]:
        """Return the values that the command line gives a setting, with repeats."""
        return [value for given, value in self.order if given == name]

    def warn_of_repeats(self, options: Sequence[tuple[str, object]]) -> None:
        """Warn about each single-valued security option that is repeated, and name the winner."""
        counts = Counter(name for name, _ in options)
        for name, value in dict(options).items():
            setting = self.table[name]
            if counts[name] > 1 and not setting.many and not _NOT_SECURITY.fullmatch(name):
                text = "%s is given %d times: the last wins, %s"
                _logger.warning(text, setting.flag, counts[name], _shown(setting, value))

    def _override(self, values: Mapping[str, Any], place: str) -> None:
        for name, value in values.items():
            if self.given.get(name, value) != value:
                self._warn_of_override(self.table[name], value, place, self._places[name])
                self.table[name].replaced(self.given[name], value, self._places[name], place)
            self.given[name], self._places[name] = value, place

    def _warn_of_override(self, setting: Setting, value: object, winner: str, loser: str) -> None:
        if not _NOT_SECURITY.fullmatch(setting.name):
            text = "%s is set in %s and in %s: the latter wins, %s"
            _logger.warning(text, setting.flag, loser, winner, _shown(setting, value))

    def __getitem__(self, name: str) -> Any:
        return self.given.get(name, self.table[name].default)

    def fields(self, table: Iterable[Setting]) -> dict[str, Any]:
        """Return the settings of ``table`` that have a value, as library keyword arguments."""
        values = {setting.field or setting.name: self[setting.name] for setting in table}
        return {name: value for name, value in values.items() if value is not None}

    def check_required(self) -> None:
        """Raise `ConfigurationError` if a required setting has no value."""
        missing = [
            setting.flag
            for setting in self.table.values()
            if setting.required and not self[setting.name]
        ]
        if missing:
            raise ConfigurationError(f"these options are required: {', '.join(missing)}")

    def _from_options(self, options: Mapping[str, Any]) -> dict[str, Any]:
        found = {}
        for name, setting in self.table.items():
            if (value := options.get(name)) is None:
                continue
            found[name] = setting.parse(value, setting.flag)
            if setting.kind is _values.PASSWORD and not value.startswith(("env:", "file:")):
                raise ConfigurationError(
                    f"{setting.flag} must be env:NAME or file:PATH: other users can see arguments"
                )
            if redacted(str(value)) != str(value):
                raise ConfigurationError(f"{setting.flag} holds PEM or a key: give a file")
        return found

    def _from_file(self, file: str) -> dict[str, Any]:
        found: dict[str, Any] = {}
        document = read_toml(file, "it should hold settings in TOML", parse_float=toml_float)
        for key, value in _keys_of(document):
            name = key.replace("-", "_")
            if reason := self._removed.get(name):
                _logger.warning("%s: %s is ignored, because %s: remove it", file, key, reason)
                continue
            setting = self._by_key.get(name)
            if setting is None or setting.name == "config":
                hint = self._hint(key, value)
                raise ConfigurationError(f"{file}: there is no setting {key!r}: {hint}")
            if isinstance(value, dict):
                self._check_free_keys(file, key, value, setting.kind)
            _add(found, setting, value, file)
        return found

    def _hint(self, key: str, value: object) -> str:
        """Return the remedy for a file's key that is no setting of this command."""
        if key == "listen":
            return "this is a server's file. Give a client its own, or use options"
        if isinstance(value, dict):
            return "write keys at the top level, or under [tls] and [limits]"
        close = difflib.get_close_matches(key, self._by_key.keys() - {"config"}, 1, cutoff=0.7)
        if close:
            return f"did you mean {close[0]}?"
        return "each command needs a file of its own; see --help-all for the names"

    def _check_free_keys(
        self, file: str, table: str, entries: Mapping[str, object], kind: _values.Kind
    ) -> None:
        """Find settings below a heading such as ``[subscribers]``, where TOML makes them entries.

        One that affects security is refused, and any other is logged.
        """
        for key, value in entries.items():
            if key == "gateway" and kind is _values.PAIR:
                continue  # In a table of identities, this key names a node or a role.
            if (setting := self._resembled(key, value)) is None or _is_inline(file, table):
                continue
            text = (
                f"{file}: {key} has no effect as a setting below [{table}]: move it above the first"
                f" table. If it is an entry of {table}, write {table} = {{ {key} = ... }} there"
            )
            if not _NOT_SECURITY.fullmatch(setting.name):
                raise ConfigurationError(text)
            _logger.warning("%s", text)

    def _resembled(self, key: str, value: object) -> Setting | None:
        """Return the setting that a table's entry was probably meant to be."""
        name = key.lower().replace("-", "_")
        setting = self._by_key.get(name) or self._by_key.get(_SECURITY.sub("", name))
        if name in {"group", "groups"} and not _KEY_EXCHANGE.search(str(value)):
            return None  # This is a common claim, and the setting parses any name.
        if setting is not None and "_" not in name:
            # A single word, such as "profile", is also a likely topic. Its value tells them apart.
            try:
                setting.parse(value, key)
            except ConfigurationError:
                return None
        return setting

    def _from_environment(self, chosen: Mapping[str, Any]) -> dict[str, Any]:
        found: dict[str, Any] = {}
        for variable, text in os.environ.items():
            key = variable[len(PREFIX) :].lower()
            if not variable.upper().startswith(PREFIX) or _KUBERNETES.search(key):
                continue
            if variable == safe_mode.VARIABLE:
                continue
            name = key if key in self._by_key else _SECTION.sub("", key)
            if (setting := self._by_key.get(name)) is None:
                _check_switch(variable, key, text, chosen)
                self._check_unknown(variable, key)
            elif setting.name not in chosen or setting.name in self._grouped:
                _add(found, setting, _of_variable(setting, text), variable)
            elif not _is_same(setting, text, won := chosen[setting.name]):
                self._warn_of_override(setting, won, OPTIONS, variable)
        return found

    def _check_unknown(self, variable: str, key: str) -> None:
        """Refuse an unknown environment variable that looks like a misspelt security setting.

        Any other unknown variable only gets a warning, as it may be meant for another program.
        """
        meant = _meant(_SECURITY.sub("", _SECTION.sub("", key)), list(self._by_key))
        hint = "" if meant is None else f": did you mean {PREFIX}{meant.upper()}?"
        if meant is not None and not _NOT_SECURITY.fullmatch(meant):
            raise ConfigurationError(f"there is no setting {variable}{hint}")
        _logger.warning("%s is not a setting of this command%s", variable, hint)


def _of_variable(setting: Setting, text: str) -> str | list[str]:
    text = text.rstrip("\r\n") if setting.kind is _values.PASSWORD else text.strip()
    if not setting.many or (setting.kind is _values.FILE and os.path.isfile(text)):  # noqa: PTH113
        return text  # a file's name may hold commas, so do not split it
    if is_pem(text):
        text = re.sub(r"(?m)^[ \t]*#.*\n?", "", text)  # a comment's commas separate nothing
    return [item.strip() for item in text.split(",")]


def _is_same(setting: Setting, variable: str, value: object) -> bool:
    try:
        return bool(setting.parse(_of_variable(setting, variable), "") == value)
    except ConfigurationError:
        return False


def _shown(setting: Setting, value: object) -> str:
    """Return a value for the log, unless it is a secret."""
    if isinstance(value, tuple):
        between = (
            "=" if value and setting.kind is _values.PAIR and isinstance(value[0], str) else ", "
        )
        return between.join(_shown(setting, item) for item in value)
    text = setting.kind.show(value) if isinstance(value, bool) else str(value)
    is_password = setting.kind is _values.PASSWORD and not text.startswith(("env:", "file:"))
    if is_password or "-----BEGIN" in text:
        return "a value that is not shown"
    return re.sub(r"(?<=://)[^/]*@", "", redacted(text))


def _check_switch(variable: str, key: str, text: str, chosen: Mapping[str, Any]) -> None:
    """Refuse a variable such as ``ZTRANSPORT_MTLS=1``, which seems to enable TLS but does not.

    It is tolerated if the command line enables that protection anyway.
    """
    is_provided = ("client_auth" if "mtls" in key else "private_key") in chosen
    if _SECURITY_SWITCH.fullmatch(key) and not is_provided and text.lower() not in FALSEHOODS:
        raise ConfigurationError(f"there is no setting {variable}: see --help-all, or unset it")


def _meant(word: str, names: Sequence[str]) -> str | None:
    """Return the name of which ``word`` is a misspelling, if there is one."""
    close = difflib.get_close_matches(word, names, 1, cutoff=0.85)
    # difflib's ratio misses one wrong letter in a short name, so test for that separately.
    typos = (name for name in names if len(name) == len(word) > 4 and _is_typo(word, name))
    return close[0] if close else next(typos, None)


def _is_typo(word: str, name: str) -> bool:
    """Whether two words of one length differ by one letter, or by two that are swapped."""
    wrong = sum(ours != theirs for ours, theirs in zip(word, name, strict=True))
    return wrong == 1 or (wrong == 2 and sorted(word) == sorted(name))


def _is_yaml(file: str) -> bool:
    """Whether a file name is that of a YAML file, also as Zeebe's ``broker.yaml.template``."""
    return Path(file.lower().removesuffix(".template")).suffix in YAML


def _is_inline(file: str, table: str) -> bool:
    """Whether a table is written without a heading, so that no later line can fall into it."""
    text = read_text(file, "") if Path(file).is_file() else ""  # A pipe can be read only once.
    assignment, heading = rf"(?m)^[ \t]*{table}[ \t]*[=.]", rf"(?m)^[ \t]*\[[^]]*{table}"
    return bool(re.search(assignment, text)) and not re.search(heading, text)


def _keys_of(document: Mapping[str, Any]) -> Iterator[tuple[str, Any]]:
    for key, value in document.items():
        yield from value.items() if key in SECTIONS and isinstance(value, dict) else [(key, value)]


def _add(found: dict[str, Any], setting: Setting, value: object, place: str) -> None:
    if setting.name in found:
        raise ConfigurationError(f"{place}: {setting.name} is set under two names: keep one")
    found[setting.name] = setting.parse(value, place)
