#!/usr/bin/env bash
# Runs a command beside two busy processes for each core. They end with this script, however it ends.
# Usage: under_load.sh COMMAND [ARGUMENT]...
set -euo pipefail

for _ in $(seq $((2 * $(nproc)))); do
    while kill -0 $$; do :; done &>/dev/null &
done
"$@"
