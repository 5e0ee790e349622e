#!/usr/bin/env bash
# Removes files and folders like `rm -rf`, but accepts that an emptied folder stays. A mount point
# does, such as .venv and target in the dev container. Of a symbolic link, only the link is removed.
# Usage: remove.sh PATH...
set -u

status=0
for path in "$@"; do
    if ! errors=$(rm -rf -- "$path" 2>&1) && [ -n "$(ls -A -- "$path" 2>&1)" ]; then
        echo "$errors" >&2
        status=1
    fi
done
exit "$status"
