"""Real clients reach real servers through `ztransport edge --upstream`."""

import subprocess

import pytest

from tests.edge_upstream import sessions
from tests.edge_upstream.stage import SECONDS_MAX, Stage, free_port, wait_for_port
from tests.support.tools import built

pytestmark = pytest.mark.slow

INTEROP_CASES = (
    "empty_unary",
    "large_unary",
    "client_streaming",
    "server_streaming",
    "ping_pong",
    "empty_stream",
    "timeout_on_sleeping_server",
    "cancel_after_begin",
    "cancel_after_first_response",
    "status_code_and_message",
    "special_status_message",
    "custom_metadata",
    "unimplemented_method",
    "unimplemented_service",
    "rpc_soak",
    "channel_soak",
)

ETCD_RULES = """[[allow]]
callers = "app.example"
calls = ["etcdserverpb.KV/Put", "etcdserverpb.KV/Range", "etcdserverpb.Watch/Watch"]
"""


def run(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=SECONDS_MAX)


def test_pyzeebe_gets_a_token_from_the_edge_and_completes_its_jobs(tmp_path):
    assert sessions.with_token_endpoint("pyzeebe", tmp_path) == ""


def test_grpc_gos_interop_client_passes_to_its_server(tmp_path):
    home, port = built("grpc-go-interop"), free_port()
    with Stage(tmp_path) as stage:
        wait_for_port(port, stage.start("interop", home / "server", f"127.0.0.1:{port}"))
        _, edge = stage.edge(*stage.tls, f"--upstream=127.0.0.1:{port}", "--dial=plaintext")
        tls = "--use_tls", "--use_test_ca", f"--ca_file={stage.trust}"
        target = "--server_host=127.0.0.1", f"--server_port={edge['address'].partition(':')[2]}"
        ends = {
            case: run(home / "client", *tls, *target, f"--test_case={case}")
            for case in INTEROP_CASES
        }
    assert {case: end.stderr for case, end in ends.items() if end.returncode} == {}
    assert "ERROR" not in (tmp_path / "edge.log").read_text()


def test_etcdctl_puts_gets_and_watches_with_mutual_tls_on_both_sides(tmp_path):
    programs, port = built("etcd") / "usr/bin", free_port()
    with Stage(tmp_path) as stage:
        url = f"https://127.0.0.1:{port}"
        etcd = stage.start(
            "etcd",
            *(programs / "etcd", f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
            *(f"--cert-file={stage.chain}", f"--key-file={stage.key}", "--client-cert-auth"),
            *(f"--trusted-ca-file={stage.trust}", "--listen-peer-urls=http://127.0.0.1:0"),
        )
        wait_for_port(port, etcd)
        _, edge = stage.edge(
            *(*stage.tls, f"--trust={stage.trust}", "--client-auth=required", "--certificates"),
            *(f"--upstream=127.0.0.1:{port}", f"--upstream-trust={stage.trust}"),
            *(f"--upstream-certificate-chain={stage.chain}", f"--upstream-private-key={stage.key}"),
            rules=ETCD_RULES,
        )
        chain, key = stage.authority.issue(["app.example"]).write(tmp_path, "app")
        etcdctl = programs / "etcdctl", f"--endpoints=https://{edge['address']}"
        etcdctl += f"--cacert={stage.trust}", f"--cert={chain}", f"--key={key}"
        etcdctl += "--command-timeout=30s", "--dial-timeout=30s"
        watch = stage.start("server", *etcdctl, "watch", "--rev=1", "tea")
        for value in ("green", "black"):
            assert run(*etcdctl, "put", "tea", value).stdout == "OK\n"
            assert [watch.stdout.readline() for _ in range(3)] == ["PUT\n", "tea\n", f"{value}\n"]
        assert "app.example may not call DeleteRange" in run(*etcdctl, "del", "tea").stderr
        assert run(*etcdctl, "get", "tea").stdout == "tea\nblack\n"
        assert "future revision" in run(*etcdctl, "get", "--rev=99", "tea").stderr
