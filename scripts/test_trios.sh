#!/usr/bin/env bash
# Runs the tests of Trio's internals with each release in requirements/trios.txt.
# Usage: test_trios.sh PYTHON FOLDER [PYTEST_ARGUMENT]...
# Each release is installed in FOLDER, and hides the one that PYTHON has.
set -euo pipefail

python=$1 folder=$(realpath --canonicalize-missing "$2")
shift 2
mapfile -t releases <requirements/trios.txt
for release in "${releases[@]}"; do
    name=${release%% *}
    if [ ! -d "$folder/$name" ]; then
        "$python" -m pip install --quiet --disable-pip-version-check --no-compile --no-deps \
            --require-hashes --target "$folder/$name" -r <(echo "$release")
    fi
    echo "$name"
    PYTHONDONTWRITEBYTECODE='' PYTHONPATH="$folder/$name" "$python" -m pytest --quiet -m "not slow" \
        tests/core/test_ctrl_c.py \
        tests/backends/test_{borrowed_task,lone_steps,trio_internals,trio_poller}.py "$@"
done
