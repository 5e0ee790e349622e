#!/usr/bin/env bash
# Writes requirements/dev.txt: every package of every extra, with hashes and without index URLs,
# for Python 3.11 and newer on every platform. The other lock files there are written likewise.
# uv is installed into a temporary folder.
set -euo pipefail

python=$1
tools=$(mktemp -d)
trap 'rm -rf "$tools"' EXIT
"$python" -m pip install --quiet --disable-pip-version-check --target "$tools" uv
format=(--generate-hashes --no-header --no-annotate --no-emit-index-url --no-emit-find-links --quiet)
compile() {
    "$tools/bin/uv" pip compile "$@" --universal --python-version 3.11 "${format[@]}"
}
compile pyproject.toml bench/pyproject.toml requirements/dev.in --all-extras \
    --no-emit-package ztransport --no-emit-package ztransport-bench --output-file requirements/dev.txt
for name in runtime test notebook; do # they share .venv with dev.txt, and so its versions
    compile pyproject.toml bench/pyproject.toml "requirements/$name.in" --constraints requirements/dev.txt \
        --no-emit-package ztransport --no-emit-package ztransport-bench --output-file "requirements/$name.txt"
done
# Every direct dependency at its lower bound. Old releases have wheels only for old Pythons.
"$tools/bin/uv" pip compile pyproject.toml bench/pyproject.toml requirements/oldest.in \
    --extra dask --extra edge --extra grpc --extra metrics --extra proxies --extra tracing --extra zeebe \
    --resolution lowest-direct --python-platform linux --python-version 3.11 --only-binary :all: \
    --no-binary ztransport --no-binary ztransport-bench "${format[@]}" \
    --no-emit-package ztransport --no-emit-package ztransport-bench --output-file requirements/oldest.txt
compile requirements/scanner.in --output-file requirements/scanner.txt
compile requirements/wheels.in --output-file requirements/wheels.txt
compile requirements/audit.in --output-file requirements/audit.txt
# The contenders' packages come first on the path of every compared process, also of ztransport's.
compile requirements/contenders.in --constraints requirements/dev.txt --output-file requirements/contenders.txt
compile requirements/conda.in --constraints requirements/dev.txt --output-file requirements/conda.txt
