# Stages for the README's commands that need an environment of their own, or do not end by themselves.

pip_install() (
    python3 -m venv "$scratch/user" && source "$scratch/user/bin/activate" &&
        pip install --quiet . && cd "$scratch" && ztransport --version &&
        python -c 'import ztransport._ztransport'
)

# JupyterLab must serve the notebook. tests/bench runs its cells.
open_notebook() {
    local socket=$scratch/jupyter status=0
    local options="--allow-root --no-browser --sock=$socket --IdentityProvider.token=ci"
    local request=(curl --silent --fail --output /dev/null --unix-socket "$socket" --header 'Authorization: token ci')
    timeout 15m make notebook NOTEBOOK_ARGS="$options --log-level=WARN" &
    local server=$!
    while kill -0 "$server" 2>/dev/null && [ ! -S "$socket" ]; do sleep 1; done
    "${request[@]}" http://localhost/api/contents/notebooks/tls_or_proxy.ipynb || status=$?
    "${request[@]}" --request POST http://localhost/api/shutdown || status=$?
    wait "$server" && return "$status"
}
