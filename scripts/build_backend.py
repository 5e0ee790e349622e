"""Maturin's build backend, which here guides release builds by the profile in rust/profile.

It also refuses other systems before it fetches or compiles Rust. The benchmark's package uses it
too, so that `pip install . ./bench` compiles the shared crates once.
"""

# pip imports this file by itself, with its folder on the path.
# mypy: disable-error-code="import-not-found"

import argparse
import functools
import os
import sys
from collections.abc import Mapping
from typing import Any

REFUSAL = """\
ztransport is Linux only. On macOS or Windows, start a Linux container from a checkout:
    docker build -t ztransport -f Containerfile .
    docker run -it --name ztransport ztransport"""

# Maturin warns of any backend but its own.
os.environ["MATURIN_NO_MISSING_BUILD_BACKEND_WARNING"] = "1"


def build(
    hook: str,
    wheel_directory: str,
    config_settings: Mapping[str, Any] | None = None,
    metadata_directory: str | None = None,
) -> object:
    """Run one of maturin's hooks that compile, with the variables of a release build if it is."""
    import guidance
    import maturin

    parser = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    parser.add_argument("--profile", default="release")
    parser.add_argument("--target")
    options, _ = parser.parse_known_args(maturin.get_maturin_pep517_args(config_settings))
    if options.profile == "release":
        os.environ.update(guidance.variables(options.target))
    return getattr(maturin, hook)(wheel_directory, config_settings, metadata_directory)


def __getattr__(hook: str) -> object:
    """Return one of maturin's hooks."""
    if sys.platform != "linux":
        sys.exit(REFUSAL)
    if hook in ("build_wheel", "build_editable"):
        return functools.partial(build, hook)
    import maturin

    return getattr(maturin, hook)
