"""Real clients reach real servers through `ztransport edge --upstream`."""

import base64
import random
import subprocess
import threading
import time

import grpc
import pytest

from tests.stress.edge_upstream.stage import SECONDS_MAX, Stage, wait_for_port
from tests.support.addresses import free_port
from tests.support.tools import built
from tests.support.upstreams import Upstream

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


def test_grpc_go_interop_cases_pass_through_the_edge(tmp_path):
    home = built("grpc-go-interop")
    with Stage(tmp_path) as stage:
        _, edge = stage.edge(*stage.tls, f"--upstream={stage.grpc_go()}", "--dial=plaintext")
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


def test_headers_beyond_grpc_javas_limit_fail_only_their_own_call(tmp_path):
    baggage = base64.b64encode(random.Random(1).randbytes(12_000)).decode()
    with Stage(tmp_path) as stage:
        upstream = stage.java(0, "calls").stdout.readline().strip()
        _, edge = stage.edge("--plaintext", f"--upstream={upstream}")
        with grpc.insecure_channel(edge["address"]) as channel:
            for method in ("/a.B/C", "/gateway_protocol.Gateway/Topology"):
                (tmp_path / "calls").write_text("")
                call = channel.unary_unary(method)
                others = [call.future(b"", metadata=[("delay", "1500")]) for _ in range(5)]
                while len((tmp_path / "calls").read_text()) < len(others):
                    time.sleep(0.01)
                long = call.future(b"", metadata=[("baggage", baggage)])
                assert long.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
                assert call(b"", metadata=[("baggage", baggage[:7_000])]) == b""
                assert [each.result() for each in others] == [b""] * 5


def test_a_status_beyond_a_grpc_java_clients_limit_fails_only_its_own_call(tmp_path):
    has_failed = threading.Event()

    def fail(requests, context):
        context.set_trailing_metadata([("details-bin", random.Random(1).randbytes(30_000))])
        context.add_callback(lambda: threading.Timer(0.5, has_failed.set).start())
        context.abort(grpc.StatusCode.INVALID_ARGUMENT, "see the details")

    with Stage(tmp_path) as stage, Upstream() as upstream:
        upstream.methods["Fail"] = fail
        upstream.methods["Wait"] = lambda requests, _: has_failed.wait(SECONDS_MAX) and requests
        _, edge = stage.edge("--plaintext", f"--upstream={upstream.address}")
        client = stage.java(edge["address"].partition(":")[2], "-", "a.B/Wait", "a.B/Fail")
        assert client.stdout.read().split() == ["OK", "RESOURCE_EXHAUSTED"]
