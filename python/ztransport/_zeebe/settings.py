"""Reads settings from Zeebe's YAML file and environment variables.

A setting means what it means in Zeebe, or is refused. docs/reference/zeebe.md lists the forms.
"""

from __future__ import annotations

import logging
import os
import re
from collections.abc import Callable, Iterable, Mapping
from os import PathLike
from pathlib import Path
from typing import Any, Final, Literal

from ztransport._base.public import public
from ztransport._errors import ConfigurationError
from ztransport._formats.files import check_path
from ztransport._tls.settings import TLSConfig
from ztransport._zeebe.spring import Properties, variable
from ztransport.config import CLUSTER_RANGES, ClusterSettings

Role = Literal["broker", "gateway"]

SECTIONS: Final = {
    "broker": "zeebe.broker.network.security",
    "gateway": "zeebe.gateway.cluster.security",
}

MEMBERSHIP_SECTIONS: Final = {
    "broker": "zeebe.broker.cluster.membership",
    "gateway": "zeebe.gateway.cluster.membership",
}

UNIFIED_SECURITY: Final = "camunda.security.transport-layer-security.cluster"
UNIFIED_CLUSTER: Final = "camunda.cluster"
UNIFIED_KEYS: Final = {
    "privateKeyPath": "certificatePrivateKeyPath",
    "clusterName": "name",
    "partitionsCount": "partitionCount",
}
"""Keys that have another name in the ``camunda.*`` sections of 8.8 and later."""

CLIENT_TLS: Final = ("zeebe.gateway.security.enabled", "camunda.api.grpc.ssl.enabled")
"""Where Zeebe enables TLS between clients and a gateway."""

OPTIONS: Final = (
    "enabled",
    "certificateChainPath",
    "privateKeyPath",
    "keyStore.filePath",
    "keyStore.password",
    "privateKeyPassword",
    "trust",
    "clientAuth",
    "verifyHostname",
    "allowedIdentities",
    "profile",
    "crlPaths",
    "nodeIdentities",
    "roleIdentities",
    "accept",
    "dial",
)
"""The keys of a security section: Zeebe's own five, then ztransport's additions, which are named
after the fields of `TLSConfig`.
"""

MAY_BE_EMPTY: Final = OPTIONS[1:6]
"""The paths and passwords that Zeebe's templates leave empty. Omitting them weakens no check."""

MEMBERSHIP_FLAGS: Final = {
    "broadcastUpdates": "broadcast_updates",
    "broadcastDisputes": "broadcast_disputes",
    "notifySuspect": "notify_suspect",
}
MEMBERSHIP_COUNTS: Final = {"gossipFanout": "gossip_fanout", "suspectProbes": "suspect_probes"}
MEMBERSHIP_TIMES: Final = {
    "gossipInterval": "gossip_interval_ms",
    "probeInterval": "probe_interval_ms",
    "probeTimeout": "probe_timeout_ms",
    "failureTimeout": "failure_timeout_ms",
    "syncInterval": "sync_interval_ms",
}
"""The keys of a membership section and the fields of `ClusterSettings` they set."""

MILLISECONDS: Final = {"": 1, "ms": 1, "s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}
"""Spring's units of a duration; a bare number is in milliseconds."""

TRUTHS: Final = {"true": True, "on": True, "yes": True, "1": True}
FALSEHOODS: Final = {"false": False, "off": False, "no": False, "0": False}

# 18 digits fit into 64 bits, and are more than any valid setting needs.
_COUNT = re.compile(r"[0-9]{1,18}")
_DURATION = re.compile(r"\+?([0-9]{1,18})\s*([a-z]*)", re.IGNORECASE)
_ISO_DURATION = re.compile(
    r"P(?:(\d{1,18})D)?(?:T(?:(\d{1,18})H)?(?:(\d{1,18})M)?"
    r"(?:(\d{1,18})(?:\.(\d{1,3})0*)?S)?)?",
    re.IGNORECASE,
)

_logger = logging.getLogger("ztransport")


@public("ztransport")
def zeebe_security(
    path: str | PathLike[str] | None,
    role: Role = "broker",
    environ: Mapping[str, str] | None = None,
    base_dir: str | PathLike[str] | None = None,
) -> TLSConfig | None:
    """Make the TLS settings of a Zeebe broker, or of a standalone gateway, for this package.

    Reads ``zeebe.broker.network.security`` or ``zeebe.gateway.cluster.security`` from the YAML
    file at ``path``, unless that is `None`, and the variables named after the keys, such as
    ``ZEEBE_BROKER_NETWORK_SECURITY_CERTIFICATECHAINPATH``, which win. Relative paths are below
    ``base_dir``, by default the working directory. The section may also hold fields of
    `TLSConfig` in camel case: ``privateKeyPassword``, ``trust``, ``clientAuth``,
    ``verifyHostname``, ``allowedIdentities``, ``profile``, ``crlPaths``, ``accept``, ``dial``, and
    ``nodeIdentities`` and ``roleIdentities`` with items such as ``*=spiffe://c/{node_id}``;
    without ``profile`` it is ``"zeebe"``.

    ``camunda.security.transport-layer-security.cluster`` of 8.8 and later is read as well.

    Returns `None`, and logs why, unless ``enabled`` is true. Raises `ConfigurationError` that names
    the key at fault; certificates and key themselves are verified when the node opens.
    """
    return ZeebeConfig(path, role, environ, base_dir).security()


@public("ztransport")
def zeebe_membership(
    path: str | PathLike[str] | None,
    role: Role = "broker",
    environ: Mapping[str, str] | None = None,
) -> ClusterSettings:
    """Make the settings of a membership that a Zeebe broker, or a standalone gateway, would use.

    Reads ``zeebe.broker.cluster.membership`` or ``zeebe.gateway.cluster.membership`` from the YAML
    file at ``path``, unless that is `None`, and the variables named after the keys, such as
    ``ZEEBE_BROKER_CLUSTER_MEMBERSHIP_PROBETIMEOUT``, which win. Durations are Spring's: ``250ms``,
    ``10s``, ``PT10S``, or a number of milliseconds. What is not set has Zeebe's default.

    Raises `ConfigurationError` that names the key at fault and what it may be.
    """
    return ZeebeConfig(path, role, environ).membership()


class ZeebeConfig:
    """The configuration of a Zeebe broker or gateway. Methods raise `ConfigurationError`."""

    def __init__(
        self,
        path: str | PathLike[str] | None,
        role: Role,
        environ: Mapping[str, str] | None = None,
        base_dir: str | PathLike[str] | None = None,
    ) -> None:
        if role not in SECTIONS:
            raise ConfigurationError(f"role must be 'broker' or 'gateway', not {role!r}")
        if path is not None:
            check_path("path", path)
        # Not a default argument: help texts and the manual show those, and it may hold secrets.
        environ = os.environ if environ is None else environ
        self._role, self._environ, self._base = role, environ, Path(base_dir or Path.cwd())
        self._places = "the environment" if path is None else f"{path} or the environment"
        self.properties = Properties(None if path is None else Path(path), environ, self._base)
        self._security = self._section(SECTIONS[role], UNIFIED_SECURITY)

    def is_tls_enabled(self) -> bool | None:
        """Return ``enabled`` of the security section; `None` if it is not set."""
        section = self._security
        section.check_keys(OPTIONS)
        if not any(map(section.text, OPTIONS)):
            return None
        section.check_not_empty(["enabled"])
        return section.flag("enabled", default=False) if section.text("enabled") else None

    def security(self) -> TLSConfig | None:
        """Return the TLS settings, or log why there are none."""
        if enabled := self.is_tls_enabled():
            return self._security.config()
        reason = f"is not set in {self._places}" if enabled is None else "is false"
        _logger.warning("TLS is off: %s %s", self._security.name_of("enabled"), reason)
        return None

    def tls_policy_key(self) -> str | None:
        """Return the name of a setting that controls which peers are accepted, if one is set."""
        policy = (key for key in OPTIONS[1:] if key not in MAY_BE_EMPTY)
        return next(map(self._security.name_of, filter(self._security.text, policy)), None)

    def client_tls_key(self) -> str | None:
        """Return the key that enables TLS for the clients of a gateway, if one does."""
        for key in CLIENT_TLS if self._role == "gateway" else ():
            if any(word.lower() not in FALSEHOODS for word in self.properties.get(key)):
                return key
        return None

    def membership(self) -> ClusterSettings:
        """Return the settings of the membership protocol."""
        section = self._section(MEMBERSHIP_SECTIONS[self._role], f"{UNIFIED_CLUSTER}.membership")
        section.check_keys((*MEMBERSHIP_FLAGS, *MEMBERSHIP_COUNTS, *MEMBERSHIP_TIMES))
        return section.membership()

    def cluster(self, key: str) -> str:
        """Return a value of the section ``cluster``, such as ``clusterName``; empty if not set."""
        section = self._section(f"zeebe.{self._role}.cluster", UNIFIED_CLUSTER)
        section.check_not_empty([key])
        return section.text(key)

    def _section(self, legacy: str, unified: str) -> _Section:
        return _Section(self.properties, legacy, unified, self._environ, self._base)


class _Section:
    """One section, under its ``zeebe.*`` name and its ``camunda.*`` name."""

    def __init__(
        self,
        properties: Properties,
        legacy: str,
        unified: str,
        environ: Mapping[str, str],
        base: Path,
    ) -> None:
        self._properties = properties
        self._legacy, self._unified = legacy, unified
        self._environ = environ
        self._base = base

    def check_keys(self, keys: tuple[str, ...]) -> None:
        """Raise `ConfigurationError` if the section has a key that is not in ``keys``."""
        self._properties.check_keys(self._legacy, keys)
        self._properties.check_keys(self._unified, (UNIFIED_KEYS.get(key, key) for key in keys))

    def check_not_empty(self, keys: Iterable[str]) -> None:
        """Refuse keys that are present without a value, as in an unfilled template."""
        for key in keys:
            if not all(item.strip(", \t\r\n") for item in self._values(key)):
                raise self._error(key, "is empty: give it a value or remove it")

    def config(self) -> TLSConfig:
        """Return the section's TLS settings. The caller has checked that TLS is enabled."""
        self.check_not_empty(key for key in OPTIONS if key not in MAY_BE_EMPTY)
        return TLSConfig(
            **self._own_certificate(),
            trust=tuple(map(self._trusted, self._items("trust"))) or ("chain",),
            client_auth=self.text("clientAuth").lower() or "none",  # type: ignore[arg-type]
            verify_hostname=self.flag("verifyHostname", default=True),
            allowed_identities=self._items("allowedIdentities"),
            node_identities=self._pairs("nodeIdentities"),
            role_identities=self._pairs("roleIdentities"),
            profile=self.text("profile").lower() or "zeebe",  # type: ignore[arg-type]
            crl_paths=tuple(map(self._below_base, self._items("crlPaths"))),
            accept=self.text("accept").lower() or "tls",  # type: ignore[arg-type]
            dial=self.text("dial").lower() or "tls",  # type: ignore[arg-type]
        )

    def membership(self) -> ClusterSettings:
        """Return the section's membership settings."""
        found: dict[str, Any] = {}
        for key, name in MEMBERSHIP_FLAGS.items():
            found[name] = self.flag(key, default=getattr(ClusterSettings, name))
        for key, name in MEMBERSHIP_COUNTS.items():
            found |= self._in_range(key, name, self._count, "")
        for key, name in MEMBERSHIP_TIMES.items():
            found |= self._in_range(key, name, self._milliseconds, " ms")
        return ClusterSettings(**found)

    def _in_range(
        self, key: str, name: str, parse: Callable[[str, str], int], unit: str
    ) -> dict[str, int]:
        """Return ``{name: value}`` for a key whose value is in range; empty if it is not set."""
        if not (text := self.text(key).strip()):
            return {}
        least, greatest = CLUSTER_RANGES[name]
        if not least <= (value := parse(key, text)) <= greatest:
            raise self._error(key, f"is {text}: choose {least} to {greatest}{unit}")
        return {name: value}

    def _count(self, key: str, text: str) -> int:
        if not _COUNT.fullmatch(text):
            raise self._error(key, f"must be a whole number, not {text!r}")
        return int(text)

    def _milliseconds(self, key: str, text: str) -> int:
        if (simple := _DURATION.fullmatch(text)) and simple[2].lower() in MILLISECONDS:
            return int(simple[1]) * MILLISECONDS[simple[2].lower()]
        if (iso := _ISO_DURATION.fullmatch(text)) and any(iso.groups()):
            days, hours, minutes, seconds = (int(part or 0) for part in iso.groups()[:4])
            millis = int((iso[5] or "").ljust(3, "0"))
            return (((days * 24 + hours) * 60 + minutes) * 60 + seconds) * 1_000 + millis
        raise self._error(key, f"must be a duration such as 250ms, 10s or PT10S, not {text!r}")

    def flag(self, key: str, *, default: bool) -> bool:
        """Return a boolean setting, in any of the spellings that Spring accepts."""
        if not (word := self.text(key).strip().lower()):
            return default
        if word not in TRUTHS | FALSEHOODS:
            raise self._error(key, f"must be true or false, not {word!r}")
        return word in TRUTHS

    def _own_certificate(self) -> dict[str, Any]:
        chain, key = self.text("certificateChainPath"), self.text("privateKeyPath")
        store = self.text("keyStore.filePath")
        if store and (chain or key):
            other = "certificateChainPath and privateKeyPath"
            raise self._error("keyStore.filePath", f"cannot be combined with {other}; choose one")
        if store:
            password = self.text("keyStore.password")
            return {
                "private_key_path": self._file("keyStore.filePath", store),
                "private_key_password": password.encode() if password else None,
            }
        return {
            "certificate_chain_path": self._file("certificateChainPath", chain),
            "private_key_path": self._file("privateKeyPath", key),
            "private_key_password": self._password(),
        }

    def _password(self) -> str | bytes | Path | None:
        given = self.text("privateKeyPassword")
        if given and given.startswith("file:"):
            return self._below_base(given.removeprefix("file:"))
        if given and given.startswith("env:"):
            name = given.removeprefix("env:")
            if name not in self._environ:
                raise self._error("privateKeyPassword", f"names {name}, which is not set")
            return self._environ[name].rstrip("\r\n").encode()
        return given or None

    def _file(self, key: str, path: str) -> Path:
        if not path:
            raise self._error(key, "is not set, though TLS is enabled")
        check_path(self.name_of(key), path)
        found = self._below_base(path)
        if not os.access(found, os.R_OK) or not found.is_file():
            raise self._error(key, f"names {found}, where no readable file is")
        return found

    def _below_base(self, path: str) -> Path:
        check_path(f"a path in {self._legacy}", path)
        return self._base / path

    def _trusted(self, item: str) -> str | Path:
        return item if item in ("chain", "system") else self._below_base(item)

    def _items(self, key: str) -> tuple[str, ...]:
        return tuple(item.strip() for item in self.text(key).split(",") if item.strip())

    def _pairs(self, key: str) -> dict[str, str]:
        items = [item.partition("=") for item in self._items(key)]
        if not all(name and pattern for name, _, pattern in items):
            raise self._error(key, "must hold items of the form NAME=PATTERN")
        return {name.strip(): pattern.strip() for name, _, pattern in items}

    def text(self, key: str) -> str:
        """Return a value, or a list's items joined by commas; empty if it is not set."""
        return ",".join(self._values(key))

    def _values(self, key: str) -> list[str]:
        legacy, unified = map(self._properties.get, self._names(key))
        if any(legacy) and any(unified) and legacy != unified:
            both = " and ".join(self._names(key))
            raise ConfigurationError(f"{both} differ, and Zeebe's version would decide: keep one")
        return legacy if any(legacy) else unified or legacy

    def _names(self, key: str) -> tuple[str, str]:
        return f"{self._legacy}.{key}", f"{self._unified}.{UNIFIED_KEYS.get(key, key)}"

    def name_of(self, key: str) -> str:
        """Name a key for messages: its full property name and its environment variable.

        The name is the ``camunda.*`` one if that section is in use, and else the ``zeebe.*`` one.
        """
        legacy, unified = self._names(key)
        is_unified = self._properties.has_section(self._unified)
        name = unified if is_unified and not self._properties.get(legacy) else legacy
        return f"{name} ({variable(name)})"

    def _error(self, key: str, reason: str) -> ConfigurationError:
        return ConfigurationError(f"{self.name_of(key)} {reason}")
