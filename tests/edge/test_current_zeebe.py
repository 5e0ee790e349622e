"""Features of recent Zeebe versions: physical tenants, assigned tenants and job leases."""

import grpc
import pytest
import trio

import ztransport as zt
from tests.support import h2
from tests.support.audit import folder, key, lines_of, opened
from tests.support.commands import ztransport
from tests.support.edges import in_thread, jobs_of
from tests.support.upstreams import edge, upstream
from tests.support.waiting import until
from ztransport.edge import Access, Caller, Rule, zeebe
from ztransport.edge.zeebe._known_jobs import KnownJobs

__all__ = ["folder", "key", "upstream"]

Code = grpc.StatusCode
WORKER = Caller("worker", "client", "token")
CREATE, CANCEL = f"{zeebe.SERVICE}/CreateProcessInstance", f"{zeebe.SERVICE}/CancelProcessInstance"
SHOP = Rule(callers="worker", calls="*", tenants="shop")


async def as_worker(call, proceed):
    call.caller = WORKER
    return await proceed(call)


def guarded(upstream, *rules, **settings):
    return edge(upstream.address, access=Access(rules), authentication=as_worker, **settings)


def selecting(*names):
    return {"metadata": [(zeebe.PHYSICAL_TENANT, name) for name in names]}


async def test_a_tenant_restricted_caller_needs_a_grant_for_a_physical_tenant(upstream, folder):
    granted = Rule(callers="worker", calls="*", tenants="shop", physical_tenants="eu-*")
    arguments = "CreateProcessInstance", zeebe.CreateProcessInstanceRequest(tenantId="shop")
    async with opened(folder) as log, guarded(upstream, SHOP, granted, audit=log) as (_, client):
        for name in ("default", "eu-1"):
            await in_thread(lambda name=name: client.ask(*arguments, **selecting(name)))
        code, text = await in_thread(lambda: client.refused(*arguments, **selecting("bank")))
        assert (code, "physical tenant 'bank'" in text) == (Code.PERMISSION_DENIED, True)
        code, _ = await in_thread(lambda: client.refused(*arguments, **selecting("eu-1", "bank")))
        assert code == Code.INVALID_ARGUMENT
    assert [dict(sent)[zeebe.PHYSICAL_TENANT] for _, sent in upstream.calls] == ["default", "eu-1"]
    ends = [line for line in lines_of(folder) if line["status"]][:3]
    found = [(line["physical_tenant"], line.get("rule")) for line in ends]
    assert found == [("default", 1), ("eu-1", 2), ("bank", None)]


def test_a_rule_without_tenants_grants_no_physical_tenant_to_a_restricted_caller():
    cancel = Rule(callers="worker", calls="CancelProcessInstance")
    assert Access([cancel]).allows(WORKER, CANCEL, physical_tenant="bank")
    assert Access([cancel, SHOP]).allows(WORKER, CANCEL)
    assert not Access([cancel, SHOP]).allows(WORKER, CANCEL, physical_tenant="bank")
    everything = Rule(callers="worker", calls="*")
    assert Access([everything, SHOP]).allows(WORKER, CANCEL, physical_tenant="bank")


def test_a_rule_for_a_physical_tenant_does_not_grant_the_default_one():
    access = Access([Rule(callers="worker", calls="*", physical_tenants="bank")])
    assert access.allows(WORKER, CREATE, physical_tenant="bank")
    assert not access.allows(WORKER, CREATE)


def test_access_check_command_supports_physical_tenants_and_unknown_jobs(tmp_path):
    (rules := tmp_path / "rules").write_text(
        '[[allow]]\ncallers = "a"\ncalls = "*"\ntenants = "t"\nunknown_jobs = true\nname = "jobs"'
    )
    arguments = "access", "check", rules, "a", "FailJob", "--tenant", "t"
    assert ztransport(*arguments).returncode == 0
    assert ztransport(*arguments, "--physical-tenant", "bank").returncode == 1


async def test_a_rule_with_unknown_jobs_set_allows_unseen_jobs_but_not_seen_jobs_of_other_types(
    upstream, caplog
):
    rules = (
        Rule(callers="worker", calls="ActivateJobs"),
        Rule(callers="worker", calls="*", resources="pay", unknown_jobs=True),
    )
    complete = zeebe.CompleteJobRequest
    async with guarded(upstream, *rules) as (_, client):
        for number, job_type in (1, "pay"), (2, "approve"):
            upstream.offer(number, job_type)
            await in_thread(jobs_of, client.polling(0, job_type=job_type))
        for number in (1, 3):
            await in_thread(client.ask, "CompleteJob", complete(jobKey=number))
        for more in ({}, selecting("made-up")):
            arguments = "CompleteJob", complete(jobKey=2)
            code, _ = await in_thread(lambda: client.refused(*arguments, **more))  # noqa: B023
            assert code == Code.PERMISSION_DENIED
        by_key = zeebe.CreateProcessInstanceRequest(processDefinitionKey=7)
        code, _ = await in_thread(client.refused, "CreateProcessInstance", by_key)
        assert code == Code.PERMISSION_DENIED
    assert "unknown type" not in caplog.text


def test_the_unknown_jobs_field_of_an_access_rule_must_be_a_boolean():
    with pytest.raises(zt.ConfigurationError, match="unknown_jobs"):
        Rule(callers="a", calls="*", unknown_jobs="false")


def test_job_keys_are_tracked_separately_per_physical_tenant():
    known = KnownJobs()
    known.learn(1, "pay")
    known.learn(1, "ship", physical_tenant="bank")
    known.end(1)
    assert (known.get(1).type, known.get(1, "bank").type) == ("pay", "ship")


@pytest.mark.parametrize(
    ("tenants", "named", "sent"),
    [
        (("shop", "eu-*", "bar"), [], (0, ["bar", "shop"])),
        ("eu-*", ["eu-1"], (0, ["eu-1"])),
        ("*", [], (1, [])),
        ("shop", ["bank"], None),
        ("eu-*", [], None),
    ],
)
@pytest.mark.parametrize("name", ["ActivateJobs", "StreamActivatedJobs"])
async def test_a_poll_for_the_callers_assigned_tenants_gets_the_tenants_that_the_rules_grant(
    upstream, name, tenants, named, sent
):
    kind, seen = getattr(zeebe, f"{name}Request"), []
    upstream.methods[name] = lambda requests, _: iter([seen.extend(requests) or b""])
    request = kind(type="pay", tenantFilter=1, tenantIds=named)
    async with guarded(upstream, Rule(callers="worker", calls="*", tenants=tenants)) as (_, client):
        await in_thread(client.ask if sent else client.refused, name, request)
    found = [(one.tenantFilter, one.tenantIds) for one in map(kind.FromString, seen)]
    assert found == ([sent] if sent else [])


async def test_evaluate_conditional_is_restricted_to_the_callers_tenants(upstream):
    request = zeebe.class_of("EvaluateConditionalRequest")
    async with guarded(upstream, SHOP) as (_, client):
        await in_thread(client.ask, "EvaluateConditional", request(tenantId="shop"))
        code, _ = await in_thread(client.refused, "EvaluateConditional", request(tenantId="bank"))
    assert code == Code.PERMISSION_DENIED


async def test_a_job_returned_to_the_upstream_carries_its_lease_token(upstream):
    failed = []
    upstream.methods["FailJob"] = lambda requests, _: iter([failed.extend(requests) or b""])
    job = zeebe.ActivatedJob(key=1, tenantId="bank", jobLeaseToken="lease")
    upstream.jobs.put(job.SerializeToString())
    async with guarded(upstream, SHOP) as (_, client):
        poll = zeebe.ActivateJobsRequest(tenantIds=["shop"])
        await in_thread(client.refused, "ActivateJobs", poll)
        await until(lambda: failed)
    assert failed[0].endswith(b"\x32\x05lease")  # The lease token is protobuf field 6 of FailJob.


@pytest.mark.slow
def test_an_access_decision_evaluates_only_the_callers_rules(monkeypatch):
    rules = [Rule(callers=(f"app-{n}", f"team-{n}-*"), calls="*") for n in range(1_000)]
    rules += [Rule(callers="*", groups=f"group-{n}", calls="*") for n in range(1_000)]
    access, read, is_for = Access(rules), [], Rule._is_for
    monkeypatch.setattr(Rule, "_is_for", lambda rule, who: read.append(rule) or is_for(rule, who))
    assert access.allows(Caller("team-999-a", "client", "token"), CREATE)
    assert access.allows(Caller("x", "user", "token", groups=frozenset({"group-7"})), CREATE)
    assert not access.allows(Caller("other", "client", "token"), CREATE)
    assert read == [rules[999], rules[1_007]]


@pytest.mark.parametrize("method", [b"GET", b"POST"])
async def test_a_rest_client_gets_instructions_for_switching_to_grpc(upstream, method):
    fields = {b":method": method, b":scheme": b"http", b":path": b"/v2/topology"}
    block = b"".join(h2.literal(*field) for field in fields.items())
    request = h2.PREFACE + h2.frame(h2.SETTINGS, 0, 0)
    request += h2.frame(h2.HEADERS, h2.END_STREAM | h2.END_HEADERS, 1, block)
    async with edge(upstream.address) as (running, _):
        host, _, port = running.node.address.partition(":")
        async with await trio.open_tcp_stream(host, int(port)) as stream:
            await stream.send_all(request)
            received = b""
            while b"preferRestOverGrpc(false)" not in received:
                more = await stream.receive_some()
                assert more
                received += more
