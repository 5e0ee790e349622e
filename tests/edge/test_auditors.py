"""The audit log's details: created entities, client addresses, rules and denial reasons."""

import json
import shutil
from types import SimpleNamespace

import pytest
import trio
from hypothesis import given
from hypothesis import strategies as st

import ztransport as zt
from tests.support.audit import call_of, connected_peer, folder, key, lines_of, opened, run, succeed
from tests.support.edges import in_thread
from tests.support.upstreams import Upstream, edge, upstream
from ztransport._ztransport import audit_fields
from ztransport.edge import ANONYMOUS, Access, Rule, zeebe
from ztransport.edge._calls import PublicCaller
from ztransport.edge.audit import AuditLog, _refusals
from ztransport.edge.audit._signed_log import LogChanged, verify
from ztransport.edge.authentication import Authentication, Proxy
from ztransport.grpc import Status

__all__ = ["folder", "key", "upstream"]

KEY = (1 << 53) + 1


async def deny(call):
    raise zt.Rejected(Status.PERMISSION_DENIED, "no")


async def refuse(log, call, count):
    for _ in range(count):
        with pytest.raises(zt.Rejected):
            await log(call, deny)


async def test_an_audit_line_records_the_instance_keys_and_process_ids_from_zeebes_reply(
    upstream, folder
):
    deployed = zeebe.DeployResourceResponse(key=5)
    process = deployed.deployments.add().process
    process.bpmnProcessId, process.version, process.processDefinitionKey = "order", 2, 7
    created = zeebe.CreateProcessInstanceResponse(processInstanceKey=KEY, bpmnProcessId="order")
    replies = {
        "DeployResource": deployed.SerializeToString(),
        "CreateProcessInstance": created.SerializeToString(),
        "PublishMessage": b"\xff",
    }
    async with opened(folder) as log, edge(upstream.address, audit=log) as (_, client):
        for name, reply in replies.items():
            upstream.methods[name] = lambda *_, reply=reply: iter([reply])
            assert await in_thread(client.ask, name) == reply
    deployment, instance, message = lines_of(folder)[1::2]
    assert deployment["result_key"] == "5"
    assert deployment["definitions"] == [
        {"kind": "process", "id": "order", "key": "7", "version": 2}
    ]
    assert (instance["instance_key"], instance["process"]) == (str(KEY), "order")
    assert (message["result"], message["reply"]) == ("SUCCESS", "UNREADABLE")


async def test_an_audit_line_has_the_matching_rule_or_the_denial_reason(upstream, folder):
    rules = Rule(callers="a", calls="*"), Rule(callers="anonymous", calls="Topology", name="open")
    chosen = {"access": Access(rules), "authentication": Authentication([])}
    async with opened(folder) as log, edge(upstream.address, audit=log, **chosen) as (_, client):
        await in_thread(client.ask, "Topology")
        _, denied = await in_thread(client.refused, "DeployResource")
        header = [("authorization", "Bearer a-secret")]
        _, unknown = await in_thread(lambda: client.refused("Topology", metadata=header))
    started, _, *refused = lines_of(folder)
    assert (started["rule"], started["rule_name"]) == (2, "open")
    assert [line["reason"] for line in refused] == [denied, unknown]
    assert "a-secret" not in str(refused)


async def test_an_audit_line_says_why_the_upstream_could_not_take_a_call(folder):
    with Upstream(max_metadata_size=1_000, absolute_max_metadata_size=2_000) as small:
        async with opened(folder) as log, edge(small.address, audit=log) as (_, client):
            header = [("long", "x" * 4_000)]
            _, text = await in_thread(lambda: client.refused("Topology", metadata=header))
    ended = lines_of(folder)[-1]
    assert ended["status"] == "RESOURCE_EXHAUSTED"
    assert ended["reason"] == text.replace("upstream error", f"upstream {small.address}")


@pytest.mark.parametrize(
    ("peers", "header", "audited"),
    [
        (("127.0.0.1",), "192.0.2.66, 198.51.100.7", "198.51.100.7"),
        (("127.0.0.1", "10.0.0.0/8"), "192.0.2.66,[2001:db8::1]:80, 10.1.2.3", "2001:db8::1"),
        (("127.0.0.1", "10.0.0.0/8"), "::ffff:192.0.2.66, ::ffff:10.1.2.3", "192.0.2.66"),
        (("127.0.0.1",), "192.0.2.66, unknown", None),
        (("10.0.0.1",), "192.0.2.66", None),
    ],
)
async def test_the_client_address_is_taken_only_from_a_trusted_proxy(
    upstream, folder, peers, header, audited
):
    proxied = Authentication([], proxies=[Proxy(peers=peers, address_header="x-forwarded-for")])
    async with (
        opened(folder) as log,
        edge(upstream.address, audit=log, authentication=proxied) as (_, client),
    ):
        for _ in range(2):
            await in_thread(lambda: client.ask("Topology", metadata=[("x-forwarded-for", header)]))
    assert {line.get("client_address") for line in lines_of(folder)} == {audited}
    assert {dict(sent)["x-forwarded-for"] for _, sent in upstream.calls} == {audited or "127.0.0.1"}


@pytest.mark.slow
async def test_the_audit_log_of_one_edge_worker_process_does_not_verify_as_anothers(folder, key):
    first, second = folder / "worker-1", folder / "worker-2"
    async with (
        connected_peer() as peer,
        AuditLog(first, folder.parent / "audit.key", worker=1) as log,
    ):
        await log(call_of(peer), succeed)
    shutil.copytree(first, second)
    assert "signed by worker 1" in run("verify", first, "--key", key.verifier)
    for arguments in ([second], [folder], [second / "000001.jsonl"], [first, "--worker=2"]):
        with pytest.raises(LogChanged, match="of worker 1, not of worker 2"):
            run("verify", *arguments, "--key", key.verifier)
    with pytest.raises(zt.ConfigurationError, match="not of worker 2"):
        async with AuditLog(second, folder.parent / "audit.key", worker=2):
            pass


async def test_an_audit_log_from_a_single_process_edge_can_be_continued_by_a_numbered_worker(
    folder, key
):
    own, secret = folder / "worker-2", folder.parent / "audit.key"
    async with connected_peer() as peer:
        async with AuditLog(own, secret, file_bytes_max=1) as log:
            await log(call_of(peer), succeed)
            await log.save()
            await log(call_of(peer), succeed)
        kept = [shutil.copy(path, folder.parent) for path in own.glob("*.checkpoint")]
        assert len(kept) > 1
        for _ in range(2):
            async with AuditLog(own, secret, worker=2) as log:
                await log(call_of(peer), succeed)
    for copy in kept:
        found = verify(own, key.verifier, folder.parent / copy)
        assert (found.signed, found.worker) == (4, 2)


@pytest.mark.slow
async def test_a_flood_of_denied_calls_is_summarised_without_hiding_authenticated_callers(
    folder, key
):
    async with connected_peer() as peer, opened(folder) as log:
        for number in range(3_000):
            address = {"client_address": f"192.0.2.{number % 100}"}
            await refuse(log, call_of(peer, "é" * 99, caller=ANONYMOUS, details=address), 1)
        await refuse(log, call_of(peer), 1)
        await log(call_of(peer, caller=ANONYMOUS), succeed)
    *refused, named, allowed, summary = lines_of(folder)
    assert (named["actor"], allowed["result"], summary["result"]) == (
        "payments",
        "SUCCESS",
        "OMITTED",
    )
    assert len(refused) + summary["omitted"] == 3_000
    assert summary["sources"][0]["address"].startswith("192.0.2.")
    assert (folder / "000001.jsonl").stat().st_size < 1.1 * _refusals.TOGETHER.burst_bytes
    assert f"only counted: {summary['omitted']} calls" in run(
        "verify", folder, "--key", key.verifier
    )


async def test_the_names_of_public_certificates_share_the_budget_of_an_anonymous_caller(
    folder, monkeypatch
):
    monkeypatch.setattr(_refusals, "SOURCE", _refusals.Budget(2_000, 1))
    async with connected_peer() as peer, opened(folder) as log:
        for number in range(20):
            caller = PublicCaller(f"{number}.evil.example", "client", "certificate", "certificate")
            await refuse(log, call_of(peer, caller=caller), 1)
    first, *_, summary = lines_of(folder)
    assert first["actor"] == "0.evil.example"
    assert summary["omitted"] > 10


def test_audit_lines_for_denied_calls_are_rate_limited_per_source_address():
    refusals, size = _refusals.Refusals(), _refusals.SOURCE.burst_bytes // 2
    assert [refusals.admit("a", "", size, 0) for _ in range(3)] == [True, True, False]
    assert refusals.admit("b", "", size, 0)
    assert refusals.admit("a", "", size, size / _refusals.SOURCE.bytes_per_second)


async def test_on_a_nearly_full_disk_denials_are_only_counted_and_allowed_calls_are_logged(
    folder, monkeypatch
):
    class Nearly:
        f_blocks, f_bavail, f_frsize = 1_000, 99, 4_096

    monkeypatch.setattr("os.statvfs", lambda _: Nearly)
    async with connected_peer() as peer, opened(folder) as log:
        await refuse(log, call_of(peer), 5)
        await log(call_of(peer), succeed)
        await log.save()
        await trio.lowlevel.checkpoint()
        assert [line["result"] for line in lines_of(folder)] == ["SUCCESS"]
    assert lines_of(folder)[-1]["omitted"] == 5


_TEXTS = st.text(max_size=20) | st.sampled_from(["a" * 512, "😀" * 512, '"\\\x7f\n'])
_VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False) | _TEXTS,
    lambda inner: st.lists(inner) | st.dictionaries(_TEXTS, inner),
    max_leaves=8,
)


@pytest.mark.slow
@given(_VALUES)
def test_any_audit_detail_is_encoded_as_one_line_of_ascii_json(value):
    call = call_of(SimpleNamespace(address=None), resource="x" * 513 + "\ud800")
    body = audit_fields(call, "SUCCESS", "OK", 0, {"detail": value})
    assert body.decode("ascii").isprintable()
    found = json.loads(b"{%s}" % body[1:])
    assert (found["detail"], found["resource"]) == (value, "x" * 512)
