#!/usr/bin/env bash
# Makes the commands of a virtual environment start whatever characters its path has.
# Usage: fix_launchers.sh VENV
#
# If the interpreter's path is long or has a space, pip's launchers pass it through sh, without
# escaping characters such as $ and ". The rewritten line finds the interpreter next to the launcher.
set -euo pipefail

start="'''exec'"
line=$start' "$(dirname "$(realpath "$0")")/python" "$0" "$@"'
for launcher in "$1"/bin/*; do
    if [ -f "$launcher" ] && [ ! -L "$launcher" ] && grep -Iq "^$start " "$launcher"; then
        LC_ALL=C sed -i "2s|^$start .*|$line|" "$launcher"
    fi
done
