#!/usr/bin/env bash
# Names every missing prerequisite in one line each and exits 2 when there is one.
# Usage: prerequisites.sh PYTHON [FOLDER]. It unpacks the pinned Rust into FOLDER if that is missing.
set -u

python=${1:-python3} folder=${2:-}
missing=0

miss() {
    printf 'missing prerequisite: %s\n' "$1" >&2
    missing=1
}

has() { command -v "$1" >/dev/null 2>&1; }

if [ "$(uname -s)" != Linux ]; then
    echo "ztransport is Linux only. On macOS or Windows, start a Linux container from a checkout:
    docker build -t ztransport -f Containerfile .
    docker run -it --name ztransport ztransport" >&2
    exit 2
fi

if ! has "$python"; then
    miss "Python 3.11 or newer: install it, or name one with make PYTHON=/path/to/python3"
elif ! "$python" -c 'import sys; sys.exit(sys.version_info < (3, 11))' >/dev/null 2>&1; then
    miss "$python is older than Python 3.11: name a newer one with make PYTHON=/path/to/python3"
elif ! "$python" -c 'import ensurepip, venv' >/dev/null 2>&1; then
    miss "the venv module of $python: on Debian, apt-get install python3-venv"
fi

if ! has cc && ! has gcc && ! has clang; then
    miss "a C compiler (cc): on Debian, apt-get install build-essential"
fi

# Downloads nothing while another prerequisite is missing.
unpack_rust() {
    [ -n "$folder" ] && [ "$missing" = 0 ] && "$python" "${0%/*}/rust.py" "$folder"
}

# Only the pinned Rust can use the profile in rust/profile. Another still builds, so a download that
# has failed is not tried again at each step.
prefer_pinned_rust() {
    [ -n "$folder" ] && [ "$missing" = 0 ] && [ "$(uname -m)" = x86_64 ] || return 0
    local pinned failed=$folder.unavailable
    pinned=$(awk -F '"' '/^rustc = / { print $2 }' "${0%/*}/../requirements/rust.toml")
    local release=${pinned#rustc }
    [[ $(rustc --version 2>/dev/null) != "$pinned" || $version != "cargo ${release%% *}"* ]] || return 0
    [ "$(cat "$failed" 2>/dev/null)" != "$pinned" ] || return 0
    if ! unpack_rust; then
        echo "Going on with the installed ${version%% (*}. To try again, delete $failed." >&2
        mkdir -p "${folder%/*}" && echo "$pinned" >"$failed"
    fi
}

# Prints the command that gives this machine a current Rust.
rust_command() {
    if has rustup; then
        echo "rustup update stable && rustup default stable"
    elif [ -f "${CARGO_HOME:-${HOME:-}/.cargo}/env" ]; then # installed, but not on this shell's PATH
        printf '. %q\n' "${CARGO_HOME:-${HOME:-}/.cargo}/env"
    else
        echo "curl --proto '=https' --tlsv1.2 -sSf https://sh.rustup.rs | sh && . ~/.cargo/env"
    fi
}

# Without a toolchain, rustup's cargo exists but fails.
if ! version=$(cargo --version 2>/dev/null); then
    unpack_rust || miss "cargo, of Rust 1.88 or newer. Run: $(rust_command)"
elif ! awk '{ split($2, v, "."); exit !(v[1] > 1 || (v[1] == 1 && v[2] >= 88)) }' <<<"$version"; then
    unpack_rust || miss "${version%% (*} is older than 1.88. Run: $(rust_command)"
else
    prefer_pinned_rust
fi

exit $((missing * 2))
