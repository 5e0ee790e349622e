"""A marker that leaves the workload or the variant open collects the same cases in every release.

A user's assertions apply to each case, so a new one could fail their tests. A new workload or
variant must therefore run only when it is named.
"""

import re
import subprocess
import sys
from itertools import product

import pytest

DIRECT = ("plain", "plain-twin-1", "tls", "mtls")
BROKER = (*DIRECT, "proxy-tls:relay", "proxy-mtls:relay")
CLUSTER = (*DIRECT, "proxy-tls:relay", "proxy-sidecars:relay")
GRPC = (*DIRECT, "edge")
PROXIES = ("relay", "nginx", "haproxy", "envoy")
PROXIED = (
    *(f"proxy-{shape}:{name}" for shape in ("plain", "tls", "mtls") for name in PROXIES),
    *("proxy-tls:stunnel", "proxy-mesh:nginx", "proxy-mesh:envoy"),
)
SHARED = ("request-128", "request-128-x64", "connect-128")
STANDARD = ("request-128-x1", "publish-128-to-1", "publish-64k-to-1", "gateway-128-x64", "grpc-128")
CASES = {
    "": [
        *product(("cluster-echo", "cluster-json", "cluster-64k"), CLUSTER),
        *product((*SHARED, "connections-64-x1", "request-64k-x4"), BROKER),
        *product(("grpc-64-x1", "grpc-128"), GRPC),
    ],
    "size=64": [*product(["custom"], BROKER)],
    "pattern='publish'": [*product(["custom"], BROKER)],
    "pattern='cluster'": [*product(["custom"], {*BROKER, *CLUSTER})],
    "pattern='cluster', variant='gateway-tls'": [("custom", "gateway-tls")],
    "pattern='grpc'": [*product(["custom"], (*GRPC, "proxy-tls:nginx"))],
    "profile='standard', variant='tls'": [*product((*SHARED, *STANDARD), ["tls"])],
    "profile='standard', size=64": [*product(["custom"], {*DIRECT, "plain-twin-2", *PROXIED})],
}


@pytest.mark.slow
def test_an_open_marker_collects_exactly_the_released_cases(tmp_path):
    tests = (
        f"@pytest.mark.ztransport_benchmark({given})\ndef test_{number}(ztransport_cost): pass\n"
        for number, given in enumerate(CASES)
    )
    (tmp_path / "test_own.py").write_text("import pytest\n" + "".join(tests))
    plugin = "-pztransport_bench.pytest_plugin"
    command = [sys.executable, "-m", "pytest", plugin, "--collect-only", "-q"]
    text = subprocess.check_output(command, cwd=tmp_path, text=True)
    for number, (given, cases) in enumerate(CASES.items()):
        assert set(re.findall(rf"test_{number}\[(.*)\]", text)) == set(map("-".join, cases)), given
