#!/usr/bin/env bash
# A Cargo wrapper for maturin, which builds the load generator together with the library.
#
# Each ends with a link-time optimisation that keeps one core busy for about a minute, and only a
# single Cargo command can overlap the two. That command runs here because it needs the variables
# that maturin sets for PyO3. Maturin's own commands then find nothing left to do.
set -euo pipefail
if [ "$1" = rustc ]; then
    cargo build --profile "$BUILD_PROFILE" --locked --package ztransport-py --package ztransport-load
fi
exec cargo "$@"
