"""The part of Spring Boot's configuration that Zeebe's settings need.

Properties come from one YAML file and from environment variables. Spring has many more sources,
which are only searched: reading a property that one of them sets is an error that names the source.
"""

from __future__ import annotations

import difflib
import json
import re
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Final

from ztransport._errors import ConfigurationError
from ztransport._formats.files import read_text

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

PLACEHOLDERS_MAX: Final = 64
"""The maximum number of placeholders that are resolved for one value."""

NAME_LENGTH_MAX: Final = 1_024

_SIMILARITY_MIN: Final = 0.75
"""How similar a misspelt word is to the right one. Swapping two of five letters leaves 0.8."""

_SUFFIXES: Final = (".yaml", ".yml", ".properties")
_JAVA_OPTIONS: Final = ("JAVA_OPTS", "JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS")
_LOCATIONS: Final = tuple(
    f"spring.config.{key}" for key in ("import", "location", "additionalLocation")
)
_ON_PROFILE: Final = "spring.config.activate.onProfile"
_OTHER_CONDITIONS: Final = ("spring.config.activate.on-cloud-platform", "spring.profiles")


@dataclass(frozen=True)
class _Source:
    """A YAML document, the environment, or another place where Spring finds properties."""

    name: str
    values: dict[str, str] = field(repr=False)
    """The properties by canonical name. Items of a list are ``name.0``, ``name.1`` and so on."""
    is_environment: bool = False
    is_supported: bool = True

    def spellings(self, name: str) -> set[str]:
        """Return the keys under which this source may hold a property.

        An environment variable may also spell ``clientAuth`` as ``CLIENT_AUTH``.
        """
        if not self.is_environment:
            return {canonical(name)}
        return {canonical(name), re.sub(r"(?<=[a-z])(?=[A-Z])|[-_]", ".", name).lower()}

    def get(self, name: str) -> list[str]:
        """Return a property's values: one for a scalar, several for a list, none if unset."""
        found = [items for key in self.spellings(name) if (items := self._items(key))]
        if any(items != found[0] for items in found):
            raise ConfigurationError(f"{self.name} sets {name} in two spellings: keep one")
        return found[0] if found else []

    def check_spelling(self, section: str, known: set[str]) -> None:
        """Refuse a property that would be one of ``known`` if its section were spelt right."""
        wanted = canonical(section).split(".")
        for name in self.values:
            words = re.sub(r"\.\d+$", "", name).split(".")
            found, key = words[: len(wanted)], words[len(wanted) :]
            is_setting = found != wanted and ".".join([*wanted, *key]) in known
            if is_setting and all(map(_is_similar, found, wanted)):
                shown = variable(name) if self.is_environment else ".".join(found)
                raise ConfigurationError(f"{self.name}: {shown} looks misspelt: write {section}")

    def _items(self, key: str) -> list[str]:
        item = re.compile(rf"{re.escape(key)}(\.\d+)?")
        keys = sorted(filter(item.fullmatch, self.values), key=lambda key: (len(key), key))
        return [self.values[key] for key in keys]


class Properties:
    """The properties of a file and an environment. Methods raise `ConfigurationError`."""

    def __init__(self, path: Path | None, environ: Mapping[str, str], base: Path) -> None:
        self._path, self._environ, self._base = path, environ, base
        if path is not None and path.suffix == ".properties":
            raise ConfigurationError(f"{path}: .properties files are not supported: use YAML")
        documents = [] if path is None else _read(path)
        outer = [_environment(environ), *_inline(environ)]
        # Later sources win. YAML documents that apply only under a condition, such as a profile,
        # cannot themselves activate profiles.
        self._sources = [*(source for source in documents if not _has_condition(source)), *outer]
        self._profiles = self._active_profiles()
        self._has_groups = self.has_section("spring.profiles.group")
        self._sources = [*filter(None, map(self._if_active, documents)), *outer]
        others = [source for file in self._other_files() for source in self._search(file)]
        self._sources = [*others, *self._sources]

    def get(self, name: str) -> list[str]:
        """Return a property's values (one, a list's items, or none), with ``${…}`` resolved."""
        return [self._resolve(name, text) for text in self._raw(name)]

    def has_section(self, section: str) -> bool:
        """Whether a property of this name, or below it, is set."""
        prefix = f"{canonical(section)}."
        return any(
            f"{key}.".startswith(prefix) for source in self._sources for key in source.values
        )

    def is_in_file(self, name: str) -> bool:
        """Whether the main file sets a property."""
        return any(source.get(name) for source in self._sources if source.name == str(self._path))

    def check_keys(self, section: str, keys: Iterable[str]) -> None:
        """Raise `ConfigurationError` if a section is misspelt, or has a key not in ``keys``."""
        keys, prefix = list(keys), canonical(section).replace(".", "")
        for source in self._sources:
            known = {name for key in keys for name in source.spellings(f"{section}.{key}")}
            source.check_spelling(section, known)
            for name, value in source.values.items():
                is_inside = name.replace(".", "").startswith(prefix)
                if not is_inside or re.sub(r"\.\d+$", "", name) in known:
                    continue
                if value or not any(setting.startswith(f"{name}.") for setting in known):
                    key = name.removeprefix(f"{canonical(section)}.")
                    key = variable(name) if source.is_environment else key
                    raise ConfigurationError(
                        f"{source.name}: {section} has no key {key!r}; it has {', '.join(keys)}"
                    )

    def _raw(self, name: str) -> list[str]:
        found: list[str] = []
        for source in self._sources:
            if (items := source.get(name)) and not source.is_supported:
                raise ConfigurationError(
                    f"{name} is set by {source.name}, which is not supported: move it to the main "
                    f"YAML file or to the variable {variable(name)}"
                )
            found = items or found
        return found

    def _resolve(self, name: str, text: str) -> str:
        """Replace ``${NAME}`` and ``${NAME:default}``, outermost first."""
        for _ in range(PLACEHOLDERS_MAX + 1):
            if (span := _first_placeholder(text)) is None:
                return text
            start, end = span
            wanted, colon, default = text[start + 2 : end - 1].partition(":")
            if "${" in wanted or text[:start].endswith("\\"):
                raise ConfigurationError(f"{name}: escaped or computed placeholders are not read")
            found = [self._environ[wanted]] if wanted in self._environ else self._raw(wanted)
            if not found and not colon:
                shown = "a placeholder" if name.lower().endswith("password") else wanted
                raise ConfigurationError(
                    f"{name} refers to {shown}, which is not set and has no default"
                )
            text = text[:start] + (",".join(found) if found else default) + text[end:]
        raise ConfigurationError(f"{name} has circular placeholders, or over {PLACEHOLDERS_MAX}")

    def _in_all_sources(self, name: str) -> list[str]:
        texts = (text for source in self._sources for text in source.get(name))
        return _split(self._resolve(name, text) for text in texts)

    def _active_profiles(self) -> set[str]:
        active = _split(self.get("spring.profiles.active"))
        return {*active, *self._in_all_sources("spring.profiles.include")}

    def _uncertain_profiles(self) -> set[str]:
        """Return the profiles that may or may not be active, depending on how Zeebe is started."""
        defaults = _split(self.get("spring.profiles.default")) or ["default"]
        return {"broker", "gateway", *([] if self._profiles else defaults)} - self._profiles

    def _if_active(self, document: _Source) -> _Source | None:
        for condition in _OTHER_CONDITIONS:
            if document.get(condition):
                return _unsupported(document, f"a document with {condition}")
        wanted = _split(document.get(_ON_PROFILE))
        for name in {profile.removeprefix("!") for profile in wanted} - self._profiles:
            if self._has_groups:
                return _unsupported(document, "a document that spring.profiles.group may activate")
            if not re.fullmatch(r"[\w.-]+", name):
                return _unsupported(document, "a document with an expression in on-profile")
            if name in self._uncertain_profiles():
                return _unsupported(document, f"a document for the implicit profile {name}")
        matches = (
            (profile.removeprefix("!") in self._profiles) != (profile[0] == "!")
            for profile in wanted
        )
        return document if not wanted or any(matches) else None

    def _other_files(self) -> list[Path]:
        """Return the files that Spring may read besides the main one."""
        named = [] if self._path is None else [self._path]
        for key in _LOCATIONS:
            for location in self._in_all_sources(key):
                named += self._locate(key, location)
        files = {file for path in named for file in self._variants(path)}
        return sorted(file for file in files if not (self._path and file.samefile(self._path)))

    def _locate(self, key: str, location: str) -> list[Path]:
        name = location.removeprefix("optional:").removeprefix("file:")
        if name == "classpath:/":  # Zeebe's own defaults
            return []
        folders = [self._base, *([self._path.parent] if self._path else [])]
        found = [folder / name for folder in folders if (folder / name).exists()]
        if re.search(r"[:*;\[]", name) or not (found or location.startswith("optional:")):
            raise ConfigurationError(
                f"{key} names a source that cannot be searched for security settings: "
                "name only local files and folders that exist"
            )
        stems = _split(self.get("spring.config.name")) or ["application"]
        return [
            path / f"{stem}.yaml" if path.is_dir() else path for path in found for stem in stems
        ]

    def _variants(self, path: Path) -> Iterator[Path]:
        """Yield the existing files that Spring may read for ``path``.

        These are ``NAME`` and ``NAME-PROFILE``, for each profile that may be active, in every
        format.
        """
        profiles = self._profiles | self._uncertain_profiles()
        stems = {path.stem, *(f"{path.stem}-{profile}" for profile in profiles)}
        for file in path.parent.glob("*"):
            may_be_grouped = self._has_groups and file.stem.startswith(f"{path.stem}-")
            is_named = file.stem in stems or may_be_grouped
            if is_named and file.suffix in _SUFFIXES and file.is_file():
                yield file

    def _search(self, file: Path) -> Iterator[_Source]:
        for document in filter(None, map(self._if_active, _read(file))):
            for key in (
                "spring.config.import",
                "spring.profiles.active",
                "spring.profiles.include",
            ):
                if set(_split(document.get(key))) - self._profiles:
                    raise ConfigurationError(f"{file}: {key} is read only in the main file")
            yield _unsupported(document, "a second file (by name, profile or spring.config.import)")


def canonical(name: str) -> str:
    """Return the form in which Spring compares names."""
    return re.sub(r"[-_\]]", "", name).replace("[", ".").replace("..", ".").lower()


def variable(name: str) -> str:
    """Return the environment variable of a property."""
    return canonical(name).replace(".", "_").upper()


def _is_similar(word: str, other: str) -> bool:
    return difflib.SequenceMatcher(None, word, other).ratio() >= _SIMILARITY_MIN


def _split(texts: Iterable[str]) -> list[str]:
    return [item.strip() for text in texts for item in text.split(",") if item.strip()]


def _has_condition(document: _Source) -> bool:
    return any(map(document.get, (_ON_PROFILE, *_OTHER_CONDITIONS)))


def _unsupported(source: _Source, form: str) -> _Source:
    return replace(source, name=f"{source.name}, {form}", is_supported=False)


def _first_placeholder(text: str) -> tuple[int, int] | None:
    if (start := text.find("${")) < 0:
        return None
    depth = 0
    for brace in re.compile("[{}]").finditer(text, start):
        depth += 1 if brace[0] == "{" else -1
        if not depth:
            return start, brace.end()
    return None


def _environment(environ: Mapping[str, str]) -> _Source:
    # If two variables name the same property, Spring prefers the one in capitals.
    names = sorted(environ, key=str.isupper)
    values = {canonical(name.strip("_").replace("_", ".")): environ[name] for name in names}
    return _Source("the environment", values, is_environment=True)


def _inline(environ: Mapping[str, str]) -> Iterator[_Source]:
    """Yield the properties in Java's ``-D`` options and in ``SPRING_APPLICATION_JSON``."""
    for name in _JAVA_OPTIONS:
        pairs = re.findall(r"-D([^\s=]+)=(\S*)", environ.get(name, ""))
        yield _Source(name, dict(_flatten(dict(pairs))), is_supported=False)
    for text in filter(None, _environment(environ).get("spring.application.json")):
        try:
            values = dict(_flatten(json.loads(text)))
        except (ValueError, RecursionError):
            raise ConfigurationError("SPRING_APPLICATION_JSON is not valid JSON") from None
        yield _Source("SPRING_APPLICATION_JSON", values, is_supported=False)


def _read(path: Path) -> list[_Source]:
    if path.suffix == ".properties":
        text = read_text(path, "it should hold settings")
        documents = [dict(re.findall(r"(?m)^[ \t]*([^\s#!=:]+)[ \t=:]*(.*)", text))]
    else:
        try:
            from ztransport._zeebe.yaml import read_yaml
        except ModuleNotFoundError:
            text = "reading a Zeebe file needs PyYAML: pip install pyyaml"
            raise ConfigurationError(text) from None
        documents = read_yaml(path)
    return [_document(path, document) for document in documents if document]


def _document(path: Path, document: object) -> _Source:
    if not isinstance(document, dict):
        raise ConfigurationError(f"{path}: is not a YAML mapping: write lines of `key: value`")
    values: dict[str, str] = {}
    for name, value in _flatten(document):
        if values.setdefault(name, value) != value and "security" in name:
            raise ConfigurationError(f"{path}: sets {name} twice: keep one")
        values[name] = value
    return _Source(str(path), values)


def _flatten(value: object, name: str = "") -> Iterator[tuple[str, str]]:
    """Yield each scalar of a nested document as (canonical property name, text as in Java)."""
    if len(name) > NAME_LENGTH_MAX:
        raise ConfigurationError(f"a key of the settings is over {NAME_LENGTH_MAX} characters long")
    if value in (None, [], {}):
        yield name, ""
    elif isinstance(value, dict | list):
        for key, inner in value.items() if isinstance(value, dict) else enumerate(value):
            yield from _flatten(inner, canonical(f"{name}.{key}").lstrip("."))
    else:
        yield name, str(value).lower() if isinstance(value, bool) else str(value)
