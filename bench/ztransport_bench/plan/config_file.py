"""Reads the settings of a run from a TOML file."""

from __future__ import annotations

import dataclasses
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import ztransport as zt
from ztransport._formats import files as formats
from ztransport._formats.quantities import toml_float
from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan import (
    before_option,
    sizes_option,
    targets,
)
from ztransport_bench.plan.settings import Settings, as_list

PATHS = ("payload", "descriptor_set", "csv", "directory", "tls_ca_file", "tls_cert", "tls_key")
"""The settings that a TOML file gives relative to itself."""


def read(path: Path) -> Settings:
    """Read the settings of a TOML file, whose paths are relative to it. Raises BenchError."""
    try:
        remedy = "name a TOML file with the options of bench run"
        table = formats.read_toml(path, remedy, parse_float=toml_float)
        if not _has_only_inline_metadata(path):
            _check_metadata_tables(table)
        settings = Settings().changed(table)
        settings = settings.changed({"target": targets.anchored(settings.target, path.parent)})
        if settings.given("sizes"):
            sizes = sizes_option.relative_to_file(as_list(settings.sizes), path.parent)
            settings = settings.changed({"sizes": sizes})
    except zt.ConfigurationError as error:
        raise BenchError(str(error)) from None
    except BenchError as error:
        raise BenchError(f"{path}: {error}") from None
    paths: dict[str, object] = {}
    for name in PATHS:
        if relative := getattr(settings, name):
            paths[name] = path.parent / Path(str(relative)).expanduser()
    before = before_option.relative_to_file(settings.before, path.parent)
    settings = settings.changed({"before": before, **paths})
    return dataclasses.replace(settings, base=path.parent, client_base=path.parent)


def _has_only_inline_metadata(path: Path) -> bool:
    """Whether a file has metadata only in inline tables, where no setting ends up by mistake."""
    content = path.read_bytes() if path.is_file() else b""  # a pipe cannot be read again
    return b"metadata" in content and not re.search(rb"metadata[\w\s'\"-]*\]", content)


def _check_metadata_tables(table: Mapping[str, Any], *, is_target: bool = False) -> None:
    """Refuse a security setting below a heading such as ``[metadata]``, where it has no effect."""
    security_settings = {"tls_ca_file", "tls_cert", "tls_key"}
    if is_target:  # `key` is ordinary metadata, and a `cert` without it is refused.
        security_settings |= {"ca", "cert", "server_name", "token_file"}
    for heading, entries in table.items():
        if not isinstance(entries, dict):
            continue
        _check_metadata_tables(entries, is_target=is_target or heading == "target")
        if heading.replace("-", "_") not in targets.TABLES:
            continue
        for key in entries:
            if key.replace("-", "_") in security_settings:
                raise BenchError(
                    f"{key} has no effect below [{heading}]: move it above that. If it is "
                    f"metadata, write each such table inline: {heading} = {{ {key} = ... }}"
                )
