"""The command `ztransport edge` in operation: probes, metrics, reloads and its audit log."""

import json
import re
import shutil
import signal
import time
import urllib.error
import urllib.request
from contextlib import closing

import pytest
import yaml
from joserfc import jwt
from joserfc.jwk import ECKey
from prometheus_client.parser import text_string_to_metric_families

from tests.stress.edge_upstream.stage import COMMAND, SECONDS_MAX, Stage
from tests.support.edge_identities import basic
from tests.support.edges import ZeebeClient
from tests.support.tools import ROOT
from tests.support.upstreams import upstream
from tests.support.waiting import block_until

__all__ = ["upstream"]

pytestmark = pytest.mark.slow

AUDIT = "--audit=audit", "--audit-key=audit.key"
NAMED = '[[allow]]\ncallers = "*"\ncalls = "*"\n'


@pytest.fixture
def stage(tmp_path):
    with Stage(tmp_path) as staged:
        yield staged


def get(address, path):
    try:
        with urllib.request.urlopen(f"http://{address}{path}", timeout=SECONDS_MAX) as reply:
            return reply.status, reply.read().decode()
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def metrics(address):
    return {
        (
            one.name.removeprefix("ztransport_edge_"),
            *sorted({**one.labels, "node": ""}.values())[1:],
        ): one.value
        for family in text_string_to_metric_families(get(address, "/metrics")[1])
        for one in family.samples
    }


def status(edge, *headers):
    client = ZeebeClient(edge["address"])
    with closing(client.channel):
        call = client.channel.unary_unary("/gateway_protocol.Gateway/Topology")
        return call.future(b"", metadata=[("authorization", one) for one in headers]).code().name


def provider(stage, name):
    """Write a new JWKS file, and return a function that makes bearer headers signed by its key."""
    key = ECKey.generate_key("P-256", {"kid": "1"})
    (stage.folder / name).write_text(json.dumps({"keys": [key.as_dict(private=False)]}))

    def bearer(issuer, audience, **more):
        claims = {"iss": f"https://{issuer}.example", "aud": audience, "client_id": "app", **more}
        header = {"alg": "ES256", "typ": "at+jwt", "kid": "1"}
        return "Bearer " + jwt.encode(header, claims | {"exp": time.time() + 600}, key)

    return bearer


def test_readiness_and_metrics_report_a_stopped_upstream_and_a_failing_audit_log(stage, upstream):
    provider(stage, "keys")
    stage.run("audit", "key", "audit.key")
    stage.run("users", "set", "users", "worker", stdin="worker-secret\n")
    key_id = stage.run("tokens", "create", "mounted.json")
    (stage.folder / "mounted.json").chmod(0o440)
    options = [f"--upstream={upstream.address}", "--dial=plaintext", "--metrics=127.0.0.1:0"]
    options += ["--users=users", "--token-endpoint=127.0.0.1:0", "--token-keys=mounted.json"]
    options += ["--issuer=https://a.example", "--audience=a", "--jwks-url=file:keys"]
    _, edge = stage.edge(*stage.tls, *AUDIT, *options, rules=NAMED)
    stage.authorization(edge["token_url"], "worker")
    assert stage.run("tokens", "create", "mounted.json") == key_id
    assert get(edge["metrics"], "/readyz") == (200, "ok\n")
    found = metrics(edge["metrics"])
    assert found["upstream_up", upstream.address] == found["token_requests_total", "200"] == 1
    assert found["key_fetches_total", "done", "https://a.example"] == 1
    assert found["certificate_expiry_timestamp_seconds", "server"] > time.time()
    assert found["audit_failures_total",] == found["file_reload_failing", "users"] == 0
    assert ("certificate_expiry_timestamp_seconds", "client") not in found
    (stage.folder / "access.toml").write_text("a mistake")
    block_until(lambda: metrics(edge["metrics"])["file_reload_failing", "access.toml"])
    assert metrics(edge["metrics"])["file_reloads_total", "access.toml", "failed"] >= 1

    upstream.stop()
    (stage.folder / "audit/000001.jsonl").unlink()
    block_until(lambda: get(edge["metrics"], "/readyz")[1].count("\n") == 2)
    with pytest.raises(urllib.error.HTTPError, match="503") as refused:
        stage.authorization(edge["token_url"], "worker")
    refused.value.close()
    assert get(edge["metrics"], "/readyz")[0] == 503
    assert get(edge["metrics"], "/livez") == (200, "ok\n")
    found = metrics(edge["metrics"])
    assert (found["ready",], found["audit_failing",]) == (0, 1)
    assert not found.get(("upstream_up", upstream.address))


@pytest.mark.parametrize("workers", [1, 2])
def test_sighup_reloads_the_identity_providers_keys_without_ending_a_process(
    stage, upstream, workers
):
    old = provider(stage, "keys")("a", "a")
    options = "--issuer=https://a.example", "--audience=a", "--jwks-url=file:keys"
    process, edge = stage.edge(
        "--plaintext",
        f"--upstream={upstream.address}",
        f"--workers={workers}",
        *options,
        rules=NAMED,
    )
    assert status(edge, old) == "OK"
    new = provider(stage, "keys")("a", "a")
    process.send_signal(signal.SIGHUP)
    log = stage.folder / "edge.log"
    block_until(lambda: log.read_text().count("SIGHUP") == workers)
    assert (status(edge, old), status(edge, new)) == ("UNAUTHENTICATED", "OK")
    process.terminate()
    assert process.wait() == 0
    assert "replacing" not in log.read_text()


@pytest.mark.parametrize("workers", [1, 2])
def test_audit_stdout_prints_every_audit_record_after_the_listening_addresses(
    stage, upstream, workers
):
    stage.run("audit", "key", "audit.key")
    options = "--plaintext", f"--upstream={upstream.address}", f"--workers={workers}"
    process, edge = stage.edge(*options, *AUDIT, "--audit-stdout")
    assert {status(edge) for _ in range(10)} == {"OK"}
    process.terminate()
    written = process.stdout.read().splitlines()
    files = (stage.folder / "audit").rglob("*.jsonl")
    assert sorted(written) == sorted(line for one in files for line in one.read_text().splitlines())
    assert len(written) == 20
    assert stage.run("audit", "verify", "audit", "--key=audit.key").count("unchanged") == workers


def test_each_token_issuer_has_its_own_audience_keys_and_required_claims(stage, upstream):
    old, new = provider(stage, "old"), provider(stage, "new")
    (stage.folder / "edge.toml").write_text("required_claim = {verified = true}")
    options = ["--config=edge.toml", "--plaintext", f"--upstream={upstream.address}"]
    options += ["--issuer=https://old.example", "--audience=a", "--jwks-url=file:old"]
    options += ["--issuer=https://new.example", "--required-claim=level=2", "--audience=b"]
    _, edge = stage.edge(*options, "--jwks-url=file:new", rules=NAMED)
    for good in old("old", "a", verified=True), new("new", "b", verified=True, level=2):
        assert status(edge, good) == "OK"
    for bad in (
        old("old", "b", verified=True),
        old("new", "b", verified=True, level=2),
        new("new", "a", verified=True, level=2),
        new("new", "b", verified=True),
        new("new", "b", verified=False, level=2),
    ):
        assert status(edge, bad) == "UNAUTHENTICATED"
    assert "wins" not in (stage.folder / "edge.log").read_text()


def test_an_edge_with_several_users_files_admits_the_users_of_each(stage, upstream):
    for name in ("ada", "bob"):
        stage.run("users", "set", name, name, stdin="secret\n")
    options = "--plaintext", f"--upstream={upstream.address}", "--users=ada", "--users=bob"
    _, edge = stage.edge(*options, rules=NAMED)
    assert [status(edge, basic(name, "secret")) for name in ("ada", "bob")] == ["OK", "OK"]


def test_every_risky_setting_logs_a_warning_at_startup(stage, upstream):
    stage.run("audit", "key", "audit.key")
    stage.run("tokens", "create", "token-keys.json")
    stage.run("users", "set", "users", "ada", stdin="secret\n")
    for name in ("audit.key", "token-keys.json"):
        (stage.folder / name).chmod(0o644)
    (stage.folder / "edge.toml").write_text('audit_failure = "refuse"')
    options = [f"--upstream={upstream.address}", "--dial=plaintext", "--config=edge.toml"]
    options += ["--users=users", "--token-endpoint=127.0.0.1:0", "--leeway=3000"]
    options += ["--client-auth=none", "--client-auth=required", "--accept=permissive"]
    options += [
        "--proxy=unix",
        "--proxy=0.0.0.0/0",
        "--no-only-log-refusals",
        "--only-log-refusals",
    ]
    stage.edge(*stage.tls, *AUDIT, *options, "--audit-failure=continue")
    log = (stage.folder / "edge.log").read_text()
    for words in (
        "--client-auth is given 2 times: the last wins, required",
        "--only-log-refusals is given 2 times: the last wins, on",
        "--audit-failure is set in edge.toml and in the command line: the latter wins, continue",
        "--accept permissive admits everybody",
        "--only-log-refusals admits everybody",
        "--proxy 0.0.0.0/0 lets everybody",
        "--proxy unix can never match",
        "--leeway admits tokens for 3000 s",
        "rule 1: it admits everybody",
        "audit.key is world-readable",
        "token-keys.json is world-readable",
    ):
        assert words in log


def test_an_edge_warns_of_new_token_keys_and_unused_settings(stage, upstream):
    options = ["--client-auth=required", "--trust=system", "--allowed-identity=*.example"]
    options += [f"--upstream={upstream.address}", "--upstream-trust=system", "--group=X25519"]
    stage.run("users", "set", "users", "ada", stdin="secret\n")
    options += ["--users=users", "--token-endpoint=127.0.0.1:0", "--token-keys=mistyped"]
    stage.edge(f"--certificate-chain={stage.chain}", f"--private-key={stage.key}", *options)
    log = (stage.folder / "edge.log").read_text()
    assert "--allowed-identity grants apply to clients only: with --upstream-trust" in log
    assert "--allowed-identity cannot apply to --token-endpoint" in log
    assert "--token-keys mistyped does not exist" in log


def test_the_kubernetes_guides_arguments_start_an_edge_that_passes_its_probes(stage, upstream):
    text = (ROOT / "docs/kubernetes/edge.yaml").read_text()
    (container,) = next(yaml.safe_load_all(text))["spec"]["template"]["spec"]["containers"]
    for mount in container["volumeMounts"]:
        (stage.folder / mount["mountPath"][1:]).mkdir()
    shutil.copy(stage.chain, stage.folder / "tls/tls.crt")
    shutil.copy(stage.key, stage.folder / "tls/tls.key")
    (stage.folder / "rules/access.toml").write_text(NAMED)
    stage.run("users", "set", "secrets/users", "worker", stdin="worker-secret\n")
    stage.run("tokens", "create", "secrets/token-keys.json")
    stage.run("audit", "key", "secrets/edge-0.key")
    for file in (*stage.folder.glob("secrets/*"), *stage.folder.glob("tls/*")):
        file.chmod(0o440)
    words = " ".join(container["args"]).replace("=/", "=").replace("$(POD)", "edge-0")
    words = re.sub(r"0\.0\.0\.0:\d+", "127.0.0.1:0", words)
    words = words.replace("zeebe-gateway:26500", upstream.address)
    process = stage.start("edge", *COMMAND, "edge", *words.split())
    edge = json.loads(process.stdout.readline())
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        assert get(edge["metrics"], container[probe]["httpGet"]["path"]) == (200, "ok\n")
    stage.authorization(f"https://{edge['token_endpoint']}/oauth/token", "worker")
    assert json.loads(process.stdout.readline())["operation"] == "IssueToken"
    assert not (stage.folder / "edge.log").read_text()
