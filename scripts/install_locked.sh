#!/usr/bin/env bash
# Installs a lock file into a virtual environment, which may be missing or left by an interruption.
# Usage: install_locked.sh PYTHON VENV LOCK_FILE [PIP_ARGUMENT]...
set -euo pipefail
shopt -s nullglob

python=$1 venv=$2 lock=$3
shift 3
[ -x "$venv/bin/python" ] || "$python" -m venv --without-pip "$venv"

# pip regards a package with metadata as installed, but writes INSTALLER only after all its files.
for metadata in "$venv"/lib/*/site-packages/*.dist-info; do
    [ -e "$metadata/INSTALLER" ] || rm -r "$metadata"
done

pips=("$venv"/lib/*/site-packages/pip-*.dist-info)
[ "${#pips[@]}" != 0 ] || "$venv/bin/python" -I -m ensurepip --default-pip >/dev/null
"$venv/bin/python" -m pip install --quiet --disable-pip-version-check --require-hashes -r "$lock" "$@"
"$(dirname "$0")/fix_launchers.sh" "$venv"
