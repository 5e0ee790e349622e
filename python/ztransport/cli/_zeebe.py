"""Reads Zeebe's YAML file and variables as the lowest-priority source of a server's settings."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Final

from ztransport._errors import ConfigurationError
from ztransport._zeebe.settings import ZeebeConfig
from ztransport.cli._node import TLS
from ztransport.cli._settings import SECTIONS

if TYPE_CHECKING:
    from ztransport._zeebe.settings import Role
    from ztransport.cli._settings import Settings

HELP: Final = """

If you have settings for Zeebe, they supply the defaults for TLS, cluster name, node id and
partitions. Give Zeebe's YAML file as --config, or set its ZEEBE_* and CAMUNDA_* variables."""

DEFAULT_CLUSTER: Final = "zeebe-cluster"


def add_zeebe(settings: Settings, role: Role) -> None:
    """Fill unset settings from Zeebe's configuration, if any. Raises `ConfigurationError`."""
    file = next(iter(settings.zeebe_files), None)
    if len(settings.zeebe_files) > 1:
        raise ConfigurationError("--config takes only one of Zeebe's YAML files: merge them")
    prefixes = ("ZEEBE", "CAMUNDA", "SPRING")
    if file is None and not any(name.upper().startswith(prefixes) for name in os.environ):
        return
    zeebe = ZeebeConfig(file, role)
    for key in (*settings.table, *(setting.field for setting in TLS if setting.field)):
        places = (key, *(f"{section}.{key}" for section in (*SECTIONS, "ztransport")))
        if place := next(filter(zeebe.properties.is_in_file, places), None):
            raise ConfigurationError(f"{file}: {place} is not Zeebe's: write it into a TOML file")
    node_key = "nodeId" if role == "broker" else "memberId"
    keys = {"cluster": "clusterName", "node_id": node_key, "partitions": "partitionsCount"}
    for name, key in keys.items():
        if name not in settings.given and (text := zeebe.cluster(key)):
            settings.given[name] = settings.table[name].parse(text, f"Zeebe's {key}")
    if file is not None:
        settings.given.setdefault("cluster", DEFAULT_CLUSTER)
    _add_tls(settings, zeebe)


def _add_tls(settings: Settings, zeebe: ZeebeConfig) -> None:
    is_enabled = zeebe.is_tls_enabled()
    if not is_enabled and settings["private_key"]:
        if key := zeebe.tls_policy_key():
            raise ConfigurationError(
                f"{key} has no effect while TLS is off in Zeebe's settings: set enabled: true "
                "there, or remove it and give it as an option"
            )
        return
    if not is_enabled and (key := zeebe.client_tls_key()):
        raise ConfigurationError(
            f"{key} asks for TLS, but this gateway has one TLS configuration for both sides: "
            "give --certificate-chain, --private-key and --dial plaintext"
        )
    if (tls := zeebe.security()) is None:
        settings.given.setdefault("plaintext", is_enabled is False)
        return
    if settings["plaintext"]:
        raise ConfigurationError("give --plaintext or enable TLS in Zeebe's settings, not both")
    for setting in TLS:
        value = getattr(tls, setting.field or setting.name)
        settings.given.setdefault(
            setting.name, [*value.items()] if isinstance(value, dict) else value
        )
