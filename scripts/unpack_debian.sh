#!/usr/bin/env bash
# Unpacks packages of Debian or Ubuntu, and the dependencies that the system lacks. It needs no root.
# Usage: unpack_debian.sh FOLDER PACKAGE...
set -euo pipefail

folder=$1
shift
cache=$(mktemp -d)
trap 'rm -rf "$cache"' EXIT
mkdir -p "$folder" "$cache"/{lists,archives}/partial

# The package lists are private, since the machine's may be absent or outdated.
apt=(apt-get -qq -o "Dir::State::lists=$cache/lists" -o "Dir::Cache=$cache" -o Debug::NoLocking=true)
timeout --foreground --verbose 2m "${apt[@]}" update
timeout --foreground --verbose 10m "${apt[@]}" install --download-only --reinstall --no-install-recommends "$@"
for package in "$cache"/archives/*.deb; do
    dpkg-deb --extract "$package" "$folder"
done
