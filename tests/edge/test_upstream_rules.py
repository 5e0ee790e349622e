"""Rules and the audit log in front of a Zeebe gateway."""

import threading

import grpc
import pytest
import trio

import ztransport as zt
from tests.support.audit import folder, key, lines_of, opened
from tests.support.commands import ztransport
from tests.support.edges import failing, in_thread, jobs_of
from tests.support.full_disk import full_disk
from tests.support.upstreams import edge, upstream
from tests.support.waiting import block_until, until
from ztransport.edge import Access, Caller, Rule, _revocation, _watched, zeebe
from ztransport.edge.authentication import Authentication, Proven
from ztransport.edge.zeebe import _known_jobs

__all__ = ["folder", "key", "upstream"]

Code = grpc.StatusCode
WORKER = Caller("worker", "client", "token", groups=frozenset({"eu"}), scopes=frozenset({"jobs"}))
TYPED = Rule(
    callers="worker", calls=("ActivateJobs", "StreamActivatedJobs", "CompleteJob"), resources="pay"
)
COMPLETE = zeebe.CompleteJobRequest


@pytest.fixture(autouse=True)
def no_delays(monkeypatch):
    for name in ("LOOK_SECONDS", "WRITTEN_SECONDS"):
        monkeypatch.setattr(_watched, name, 0.0)
    monkeypatch.setattr(_revocation, "CHECK_SECONDS", 0.01)


async def as_worker(call, proceed):
    call.caller = WORKER
    return await proceed(call)


def guarded(upstream, *rules, **settings):
    return edge(upstream.address, access=Access(rules), authentication=as_worker, **settings)


async def test_the_edge_learns_the_types_of_jobs_from_the_polls_and_job_streams_it_forwards(
    upstream, caplog
):
    async with guarded(upstream, TYPED) as (_, client):
        assert "denies CompleteJob for jobs of unknown type" in caplog.text
        upstream.offer(1)
        assert [job.key for job in await in_thread(jobs_of, client.polling(0))] == [1]
        upstream.offer(2)
        await in_thread(next, stream := client.streaming())
        stream.cancel()
        for job in (1, 2, 2):
            await in_thread(client.ask, "CompleteJob", COMPLETE(jobKey=job))
        code, text = await in_thread(client.refused, "CompleteJob", COMPLETE(jobKey=3))
        assert code == Code.PERMISSION_DENIED
        assert "type is unknown" in text
        assert "without resources" in text
        assert (
            await in_thread(failing, client.polling(0, job_type="ship")) == Code.PERMISSION_DENIED
        )
    assert upstream.names == ["ActivateJobs", "StreamActivatedJobs", *["CompleteJob"] * 3]


async def test_a_job_that_is_activated_again_before_its_failure_is_confirmed_stays_known(
    upstream, monkeypatch
):
    def fail(*_):
        upstream.offer(1)
        next(stream)
        yield b""

    monkeypatch.setattr(_known_jobs, "ENDED_MAX", 0)
    upstream.methods["FailJob"] = fail
    may_fail = Rule(callers="worker", calls="FailJob", resources="pay")
    async with guarded(upstream, TYPED, may_fail) as (_, client):
        upstream.offer(1)
        await in_thread(next, stream := client.streaming())
        await in_thread(client.ask, "FailJob", zeebe.FailJobRequest(jobKey=1, retries=2))
        await in_thread(client.ask, "CompleteJob", COMPLETE(jobKey=1))
        stream.cancel()
    assert upstream.names == ["StreamActivatedJobs", "FailJob", "CompleteJob"]


async def test_a_rule_without_a_resources_field_allows_completing_a_job_of_any_type(
    upstream, caplog
):
    async with guarded(upstream, Rule(callers="worker", calls="CompleteJob")) as (_, client):
        await in_thread(client.ask, "CompleteJob", COMPLETE(jobKey=3))
    assert "unknown type" not in caplog.text


@pytest.mark.slow
async def test_running_jobs_stay_known_through_a_restart_of_the_only_upstream(upstream):
    async with guarded(upstream, TYPED) as (running, client):
        upstream.offer(1)
        await in_thread(jobs_of, client.polling(0))
        await in_thread(upstream.stop)
        await until(lambda: not running.is_healthy)
        await in_thread(upstream.start)
        await until(lambda: running.is_healthy)
        await in_thread(client.ask, "CompleteJob", COMPLETE(jobKey=1))
        assert upstream.names[-1] == "CompleteJob"


@pytest.mark.slow
async def test_every_zeebe_call_needs_a_rule_and_is_audited(upstream, folder):
    names = sorted(zeebe.CALLS)
    upstream.methods.clear()
    allowed = Rule(callers="worker", calls=(*names, f"{zeebe.SERVICE}/Newer"))
    async with opened(folder) as log:
        async with guarded(upstream, Rule(callers="other", calls="*/*"), audit=log) as (_, client):
            for name in names:
                assert (await in_thread(client.refused, name))[0] == Code.PERMISSION_DENIED
        async with guarded(upstream, allowed, audit=log) as (_, client):
            for name in (*names, "Newer"):
                await in_thread(client.ask, name)
            assert (await in_thread(client.refused, "Newest"))[0] == Code.PERMISSION_DENIED
    by_result = {}
    for line in lines_of(folder):
        by_result.setdefault(line["result"], []).append(line["operation"])
    assert by_result["DENIED"] == [*names, "Newest"]
    assert upstream.names == [*names, "Newer"]
    audited = [name for name in upstream.names if name != "ActivateJobs"]  # it found no job
    assert by_result["STARTED"] == by_result["SUCCESS"] == audited


async def test_a_tenant_rule_allows_calls_only_for_that_tenant(upstream):
    create, poll = zeebe.CreateProcessInstanceRequest, zeebe.ActivateJobsRequest
    deploy = zeebe.DeployResourceRequest
    async with guarded(upstream, Rule(groups="eu", calls="*", tenants="a")) as (_, client):
        await in_thread(client.ask, "CreateProcessInstance", create(tenantId="a"))
        await in_thread(client.ask, "DeployResource", deploy(tenantId="a"))
        upstream.offer(1, tenant="a")
        await in_thread(client.ask, "ActivateJobs", poll(tenantIds=["a"]))
        await in_thread(client.ask, "CompleteJob", COMPLETE(jobKey=1))
        for name, request in (
            ("CreateProcessInstance", create(tenantId="b")),
            ("CreateProcessInstance", create()),
            ("ActivateJobs", poll(tenantIds=["a", "b"])),
            ("DeployProcess", deploy(tenantId="a")),  # DeployProcess ignores the tenant.
            ("CancelProcessInstance", COMPLETE(jobKey=1)),
            ("CompleteJob", COMPLETE(jobKey=2)),
        ):
            assert (await in_thread(client.refused, name, request))[0] == Code.PERMISSION_DENIED
        assert len(upstream.calls) == 4

        upstream.offer(2, tenant="b")  # As if the gateway ignored the poll's tenant filter.
        _, text = await in_thread(client.refused, "ActivateJobs", poll(tenantIds=["a"]))
        assert "in the tenant 'b'" in text
        await until(lambda: upstream.names[-1] == "FailJob")


@pytest.mark.parametrize(
    ("fields", "is_allowed"),
    [
        ({"groups": ("us", "e*")}, True),
        ({"groups": "eu", "scopes": "jobs"}, True),
        ({"groups": "eu", "scopes": "deploy"}, False),
        ({"groups": "eu", "callers": "other"}, False),
        ({"roles": "*"}, False),
        ({"groups": ()}, False),
    ],
)
def test_all_fields_of_a_rule_must_match(fields, is_allowed):
    access = Access([Rule(calls="*", **fields)])
    assert access.allows(WORKER, zeebe.TOPOLOGY) == is_allowed
    assert not access.allows(Caller("worker", "client", "token"), zeebe.TOPOLOGY)


def test_a_rule_must_specify_callers_groups_roles_or_scopes():
    with pytest.raises(zt.ConfigurationError, match="callers, groups, roles or scopes"):
        Rule(calls="*")


def test_access_check_command_supports_tenants_and_roles(tmp_path, caplog):
    (rules := tmp_path / "rules").write_text(
        '[[allow]]\nroles = "ops"\ncalls = ["DeployResource", "SetVariables"]\ntenants = "a"'
    )
    arguments = "access", "check", rules, "ada", "DeployResource"
    assert ztransport(*arguments, "--role", "ops", "--tenant", "a").returncode == 0
    assert ztransport(*arguments, "--role", "ops").returncode == 1
    assert ztransport(*arguments, "--tenant", "a").returncode == 1
    assert "SetVariables has no tenant and can never match" in caplog.text


async def test_removing_an_access_rule_ends_the_forwarded_streams_that_it_allowed(
    upstream, tmp_path
):
    (rules := tmp_path / "rules").write_text('[[allow]]\ncallers = "anonymous"\ncalls = "*/*"')
    upstream.methods["Watch"] = upstream.hang
    chosen = {"access": Access(rules), "authentication": Authentication([])}
    async with edge(upstream.address, **chosen) as (_, client):
        calls = client.streaming(), client.channel.unary_stream("/a.B/Watch")(b"")
        await until(lambda: len(upstream.calls) == 2 and upstream.hanging.is_set())
        rules.write_text("# none")
        assert {await in_thread(failing, call) for call in calls} == {Code.UNAUTHENTICATED}
        await until(upstream.cancelled.is_set)


async def test_token_expiry_aborts_a_forwarded_call_but_lets_job_streams_reconnect(upstream):
    class Expiring:
        async def authenticate(self, _):
            return Proven(WORKER, trio.current_time() + 0.3)

    upstream.methods["Pay"] = upstream.hang
    async with edge(upstream.address, authentication=Authentication([Expiring()])) as (_, client):
        jobs = client.streaming()
        assert (await in_thread(client.refusal, "a.B/Pay"))[0] == Code.ABORTED
        assert await in_thread(failing, jobs) == Code.UNAVAILABLE


async def test_token_expiry_lets_a_stream_resume_that_has_had_a_reply(upstream):
    class Accepting:
        async def authenticate(self, _):
            return Proven(WORKER)

    def watch(_, context):
        ended = threading.Event()
        context.add_callback(ended.set)
        yield b"first"
        ended.wait()

    upstream.methods["Watch"] = watch
    async with edge(upstream.address, authentication=Authentication([Accepting()])) as (_, client):
        call = client.channel.unary_stream("/a.B/Watch")(b"")
        assert await in_thread(next, call) == b"first"
        (guard,) = _revocation._watched()
        guard.until = trio.current_time()
        assert await in_thread(failing, call) == Code.UNAVAILABLE


async def test_a_forwarded_call_that_is_revoked_is_audited_as_unknown_not_as_denied(
    upstream, folder, tmp_path
):
    (rules := tmp_path / "rules").write_text('[[allow]]\ncallers = "worker"\ncalls = "*/*"')
    upstream.methods["Pay"] = upstream.hang
    upstream.methods["Burn"] = lambda _, context: context.abort(Code.PERMISSION_DENIED, "no")
    chosen = {"access": Access(rules), "authentication": as_worker}
    async with opened(folder) as log, edge(upstream.address, audit=log, **chosen) as (_, client):
        await in_thread(client.refusal, "a.B/Burn")
        call = client.channel.unary_unary("/a.B/Pay").future(b"")
        await until(lambda: "Pay" in upstream.names)
        rules.write_text("# none")
        assert await in_thread(call.code) == Code.PERMISSION_DENIED
    ends = [(line["operation"], line["result"]) for line in lines_of(folder) if line["status"]]
    assert ends == [("a.B/Burn", "DENIED"), ("a.B/Pay", "UNKNOWN")]


async def test_no_job_is_delivered_without_an_audit_line(upstream, folder):
    failed = []
    upstream.methods["FailJob"] = lambda requests, _: iter([failed.extend(requests) or b""])
    async with opened(folder) as log, edge(upstream.address, audit=log) as (running, client):
        stream = client.streaming()
        upstream.offer(1)
        await in_thread(next, stream)
        assert lines_of(folder)[-1]["jobs"] == ["1"]
        with full_disk(folder / "000001.jsonl", 0):
            upstream.offer(2)
            assert await in_thread(failing, stream) == Code.UNAVAILABLE
            assert (await in_thread(client.refused, "Topology"))[0] == Code.UNAVAILABLE
            assert not running.is_healthy
        await until(lambda: failed)
    returned = zeebe.FailJobRequest.FromString(failed[0])
    assert (returned.jobKey, returned.retries) == (2, 3)
    assert "Topology" not in upstream.names


async def test_release_workers_ends_polls_with_ok_and_job_streams_with_unavailable(upstream):
    async with edge(upstream.address) as (running, client):
        poll, stream = client.polling(0), client.streaming()
        await until(lambda: len(upstream.calls) == 2)
        running.release_workers()
        assert await in_thread(failing, poll) == Code.OK
        assert await in_thread(failing, stream) == Code.UNAVAILABLE


async def test_a_poll_is_audited_only_if_it_finds_jobs_or_fails(upstream, folder):
    poll = upstream.methods["ActivateJobs"]
    async with opened(folder) as log, guarded(upstream, TYPED, audit=log) as (_, client):
        for replies in [], [b""]:
            upstream.methods["ActivateJobs"] = lambda *_, replies=replies: iter(replies)
            assert await in_thread(jobs_of, client.polling(0)) == []
        assert lines_of(folder) == []
        await in_thread(failing, client.polling(0, job_type="ship"))
        upstream.methods["ActivateJobs"] = lambda _, context: context.abort(Code.INTERNAL, "secret")
        await in_thread(failing, client.polling(0))
        upstream.methods["ActivateJobs"] = poll
        upstream.offer(1)
        await in_thread(jobs_of, client.polling(0))
    lines = lines_of(folder)
    assert [line["result"] for line in lines] == ["DENIED", "FAILED", "ACTIVATED", "SUCCESS"]
    assert "secret" not in str(lines)


async def test_an_empty_poll_that_would_be_refused_is_audited(upstream, folder):
    upstream.methods["ActivateJobs"] = lambda *_: iter(())
    access = Access([TYPED], enforce=False)
    async with (
        opened(folder) as log,
        edge(upstream.address, audit=log, access=access) as (_, client),
    ):
        await in_thread(jobs_of, client.polling(0))
    assert ["would_refuse" in line for line in lines_of(folder)] == [True]


def test_tenants_with_unknown_jobs_are_reported_at_each_load_and_by_access_check(tmp_path, caplog):
    rule = '[[allow]]\ncallers = "a"\ncalls = "*"\ntenants = "t"\nunknown_jobs = true\n'
    (rules := tmp_path / "rules").write_text(rule)
    access = Access(rules)
    rules.write_text(rule + 'name = "changed"')
    block_until(lambda: access._current().rules[0].name)
    assert ztransport("access", "check", rules, "a", "CompleteJob", "--tenant", "t").returncode == 0
    assert caplog.text.count("despite tenants: remove unknown_jobs") == 3


def test_correct_tenant_rules_are_explained_once_however_often_they_are_loaded(tmp_path, caplog):
    two = 2 * '[[allow]]\ncallers = "a"\ncalls = "*"\ntenants = "t"\n'
    (rules := tmp_path / "rules").write_text(two)
    access = Access(rules)
    access.expect_unknown_jobs()
    rules.write_text(two + 'name = "changed"')
    block_until(lambda: access._current().rules[1].name)
    assert caplog.text.count("--forward-credentials") == 1
    assert "correct for a single edge" in caplog.text


async def test_no_message_recommends_unknown_jobs_to_an_edge_with_tenants(upstream, caplog):
    async with guarded(upstream, Rule(groups="eu", calls="*", tenants="a"), TYPED) as (_, client):
        _, text = await in_thread(client.refused, "CompleteJob", COMPLETE(jobKey=1))
    for message in text, caplog.text:
        assert "--forward-credentials" in message
        assert "unknown_jobs" not in message
