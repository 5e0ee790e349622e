#!/usr/bin/env bash
# Prints the path of cargo-deny or actionlint, and installs it below target/tools if it is not on
# PATH: prebuilt from conda-forge where micromamba is there, or else from source.
set -euo pipefail

name=$1
home=$(cd "$(dirname "$0")/.." && pwd)/target/tools/$name
case $name in
    cargo-deny) version=0.19.0 ;;
    actionlint) version=1.7.12 ;;
    *) echo "unknown tool: $name" >&2 && exit 2 ;;
esac

PATH=$PATH:$home/bin
if ! command -v "$name" >/dev/null; then
    if command -v micromamba >/dev/null; then
        micromamba create --yes --quiet --prefix "$home" --channel conda-forge "$name=$version"
    elif [ "$name" = cargo-deny ]; then
        cargo install --quiet --locked --root "$home" --version "$version" "$name"
    else
        GOBIN=$home/bin go install "github.com/rhysd/actionlint/cmd/actionlint@v$version"
    fi >&2
fi
command -v "$name"
