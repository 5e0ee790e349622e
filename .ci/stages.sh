# Runs commands as stages, at most one of them in the background, and lists their times at exit.
scratch=$(mktemp -d)
job=

stage() {
    local start=$SECONDS status=0 result=passed
    "$@" || { status=$? result=FAILED; }
    printf '%5d s  %s  %s\n' $((SECONDS - start)) "$result" "$*${where:-}" | tee -a "$scratch/times"
    return "$status"
}

# Job control gives the stage a process group to end it by, and keeps SIGINT for its tests.
background() {
    set -m
    where=" (in the background)" stage "$@" </dev/null &>"$scratch/output" &
    job=$!
    set +m
}

# Waits for the background stage, prints its output, and returns its status.
join() {
    local status=0
    wait "$job" || status=$?
    job=
    cat "$scratch/output"
    return "$status"
}

finish() {
    [ -z "$job" ] || kill -- "-$job" 2>/dev/null || true
    printf '%5d s  in all\n' "$SECONDS" >>"$scratch/times"
    printf '\nStages:\n' && cat "$scratch/times"
    rm -r "$scratch"
}
trap finish EXIT
