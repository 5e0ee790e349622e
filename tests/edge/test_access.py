"""The edge's access rules: grants, denials, reloading and errors in the rules file."""

from __future__ import annotations

import logging
import os
import time
import tracemalloc
from pathlib import Path
from types import SimpleNamespace

import grpc
import pytest

import ztransport as zt
from tests.support.edges import cluster, edge, in_thread
from ztransport.edge import ANONYMOUS, Access, Call, Caller, Proceed, Rule, _watched, zeebe
from ztransport.edge.authentication import Authentication

WORKER = Caller("worker", "client", "token")
GATEWAY = zeebe.SERVICE
TABLE = """
[[allow]]
callers = "worker"
calls = ["ActivateJobs", "CompleteJob"]
resources = "pay*"

[[allow]]
callers = "anonymous"
calls = "Topology"

[[allow]]
callers = "*"
calls = "shop.Orders/*"
"""


@pytest.fixture
def table(tmp_path: Path) -> Path:
    (path := tmp_path / "access.toml").write_text(TABLE)
    return path


@pytest.mark.parametrize(
    ("caller", "method", "resource", "is_allowed"),
    [
        (WORKER, f"{GATEWAY}/CompleteJob", "pay", True),
        (WORKER, f"{GATEWAY}/CompleteJob", "payment", True),
        (WORKER, f"{GATEWAY}/CompleteJob", "ship", False),
        (WORKER, f"{GATEWAY}/CompleteJob", "", False),
        (WORKER, f"{GATEWAY}/DeployResource", "", False),
        (WORKER, "other.Service/CompleteJob", "pay", False),
        (WORKER, "shop.Orders/Place", "", True),
        (WORKER, f"{GATEWAY}/Topology", "", False),
        (ANONYMOUS, f"{GATEWAY}/Topology", "", True),
        (ANONYMOUS, "shop.Orders/Place", "", False),
        (Caller("anonymous", "client", "token"), f"{GATEWAY}/Topology", "", False),
    ],
)
def test_rules_match_on_caller_method_and_resource(
    table: Path, caller: Caller, method: str, resource: str, is_allowed: bool
) -> None:
    rules = Access(table)
    for _ in range(2):
        assert rules.allows(caller, method, resource) is is_allowed


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ('[[allow]]\ncallers="a"\ncalls="CompleteJbo"', "rule 1: there is no call 'CompleteJbo'"),
        ('[[allow]]\ncallers="a"\ncalls="CompleteJbo"', "did you mean CompleteJob?"),
        (
            '[[allow]]\ncallers="a"',
            "rule 1: a rule must have callers (or groups, roles or scopes) and calls",
        ),
        ('[[allow]]\ncaller="a"\ncalls="*"', "this one has caller, calls"),
        ("allow = [1]", "begin each with a line [[allow]]"),
        ('[allow]\ncallers="a"\ncalls="*"', "in double brackets"),
        ('[[allow]]\ncallers=1\ncalls="Topology"', "callers must be a name or a list of names"),
        ("allow = 1", "only rules may be in this file"),
        ('[[deny]]\ncallers="a"', "only rules may be in this file"),
        ("[[allow", "access.toml is not valid TOML: "),
        ("```toml\n[[allow]]\n```", "remove the Markdown fence"),
        ("[[allow]]\nmethods\N{NO-BREAK SPACE}= []", "replace the no-break space"),
    ],
)
def test_a_rules_file_error_names_its_location_and_remedy(
    tmp_path: Path, text: str, expected_text: str
) -> None:
    (path := tmp_path / "access.toml").write_text(text)
    with pytest.raises(zt.ConfigurationError) as raised:
        Access(path)
    assert expected_text in str(raised.value)
    with pytest.raises(zt.ConfigurationError, match="No such file"):
        Access(tmp_path / "none.toml")


def test_the_resource_of_evaluate_decision_is_the_decision_id_and_never_its_variables() -> None:
    """In Zeebe's EvaluateDecision request, field 2 is the decision id and field 3 the variables."""
    message = b"\x12\x06secret" + b"\x1a\x04open"
    assert zeebe.subject_of(f"{GATEWAY}/EvaluateDecision", message) == zeebe.Subject("secret")


def test_a_resource_name_is_ignored_if_the_request_also_has_a_definition_key() -> None:
    """The definition key (protobuf field 1) may select another definition than the name (2)."""
    both = b"\x08\x07" + b"\x12\x04open"
    for name, message in (
        ("EvaluateDecision", both),
        ("CreateProcessInstance", both),
        ("CreateProcessInstanceWithResult", b"\x0a" + bytes([len(both)]) + both),
    ):
        assert zeebe.subject_of(f"{GATEWAY}/{name}", message) == zeebe.Subject("")


def test_a_changed_rules_file_is_reloaded_and_a_broken_one_keeps_the_old_rules(
    table: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(_watched, "LOOK_SECONDS", -1.0)
    rules, method = Access(table), f"{GATEWAY}/CancelProcessInstance"
    assert not rules.allows(WORKER, method)

    def write(text: str, age: float = 9.0) -> None:
        table.write_text(text)
        os.utime(table, (time.time() - age, time.time() - age))

    write('[[allow]]\ncallers = "worker"\ncalls = "Cancel*"')
    assert rules.allows(WORKER, method)
    # A program that rewrites the rules file in place truncates it first. A recently modified file
    # may thus be incomplete, and the edge must not load it yet.
    monkeypatch.setattr(_watched, "WRITTEN_SECONDS", 60.0)
    write("")
    assert rules.allows(WORKER, method)
    write("[[allow]", age=99)
    assert all(rules.allows(WORKER, method) for _ in range(3))
    table.unlink()
    assert all(rules.allows(WORKER, method) for _ in range(3))
    assert caplog.text.count("what it held before stays in force") == 2
    write("", age=99)
    assert not rules.allows(WORKER, method)
    assert "has no rules, so it allows no call" in caplog.text


def test_a_half_written_rules_file_is_not_loaded_after_an_earlier_sighup(
    table: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = SimpleNamespace(monotonic=lambda: 0.0, time=lambda: table.stat().st_mtime)
    monkeypatch.setattr(_watched, "time", clock)
    rules, method = Access(table), f"{GATEWAY}/PublishMessage"
    half = '[[allow]]\ncallers = "worker"\ncalls = "PublishMessage"\n'
    table.write_text(f'{half}tenants = "shop"\n')
    assert not rules.allows(WORKER, method, "paid", "shop")
    _watched.reload_all()
    assert rules.allows(WORKER, method, "paid", "shop")
    clock.monotonic = lambda: 60.0
    table.write_text(half)
    assert not rules.allows(WORKER, method, "paid", "bank")


def test_rules_from_a_pipe_stay_in_force_after_sighup() -> None:
    reader, writer = os.pipe()
    with os.fdopen(reader), os.fdopen(writer, "w") as pipe:
        pipe.write(TABLE)
        pipe.close()
        rules = Access(f"/dev/fd/{reader}")
        _watched.reload_all()
    assert rules.allows(WORKER, f"{GATEWAY}/CompleteJob", "pay")


def test_rules_from_a_named_pipe_stay_in_force_until_a_file_replaces_it(tmp_path: Path) -> None:
    os.mkfifo(path := tmp_path / "rules")
    # An open reader keeps the pipe's content after its writer has closed it.
    with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK)):
        path.write_text(TABLE)
        rules = Access(path)
    _watched.reload_all()
    assert rules.allows(WORKER, f"{GATEWAY}/CompleteJob", "pay")
    path.unlink()
    path.touch()
    _watched.reload_all()
    assert not rules.allows(WORKER, f"{GATEWAY}/CompleteJob", "pay")


def test_star_is_the_only_wildcard_in_rule_patterns() -> None:
    def may(name: str, call: str, resource: str) -> bool:
        rule = Rule(callers=("ci[1]",), calls=("CompleteJob",), resources=("paid?*",))
        return rule.allows(Caller(name, "client", "token"), f"{GATEWAY}/{call}", resource)

    assert may("ci[1]", "CompleteJob", "paid? yes")
    assert not may("ci1", "CompleteJob", "paid? yes")
    assert not may("ci[1]", "CompleteJob", "paid! yes")


def test_long_distinct_resource_names_do_not_grow_the_decision_cache() -> None:
    rules = Access((Rule(callers=("worker",), calls=("*",), resources=("*x",)),))
    tracemalloc.start()
    for number in range(100):
        assert rules.allows(WORKER, f"{GATEWAY}/CompleteJob", f"{number}" + "x" * 100_000)
    assert tracemalloc.get_traced_memory()[0] < 1_000_000
    tracemalloc.stop()


async def test_a_denial_names_the_caller_method_and_resource(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def identify(call: Call, proceed: Proceed) -> bytes:
        if "name" in call.metadata:
            call.caller = Caller(call.metadata["name"].decode(), "client", "token")
        return await proceed(call)

    rules = (Rule(callers=("worker",), calls=("CompleteJob",), resources=("pay",)),)
    async with cluster(authentication=identify, access=Access(rules)) as (broker, _, client):
        named = {"metadata": (("name", "worker"),)}
        broker.offer(zeebe.ActivatedJob(key=(1 << 51) + 9, type="pay", retries=3), 0)
        broker.offer(zeebe.ActivatedJob(key=(1 << 51) + 10, type="ship", retries=3), 0)
        for job_type in ("pay", "ship"):
            key, job = broker.waiting[job_type].popitem()
            broker.active[key] = job

        def session() -> None:
            refused = client.refused("DeployResource", **named)
            assert refused == (
                grpc.StatusCode.PERMISSION_DENIED,
                "worker may not call DeployResource: no rule of the edge allows it",
            )
            code, text = client.refused("DeployResource")
            assert code is grpc.StatusCode.UNAUTHENTICATED, text
            ship = zeebe.CompleteJobRequest(jobKey=(1 << 51) + 10)
            code, text = client.refused("CompleteJob", ship, **named)
            assert text.startswith("worker may not call CompleteJob for 'ship': ")
            # The rule allows this call. It then fails in the example broker, because this job
            # names no deployed process.
            pay = zeebe.CompleteJobRequest(jobKey=(1 << 51) + 9)
            assert client.refused("CompleteJob", pay, **named)[0] is grpc.StatusCode.UNKNOWN

        await in_thread(session)

    async with cluster(access=Access(rules, enforce=False)) as (_, __, client):
        with caplog.at_level(logging.WARNING, "ztransport.edge"):
            await in_thread(client.ask, "Topology")
        assert "would be refused: Topology needs credentials" in caplog.text


async def test_probing_a_job_key_before_the_job_exists_does_not_block_its_completion() -> None:
    """If the edge cached "no such job", anyone who guesses keys could block those jobs."""
    rules = (Rule(callers=("anonymous",), calls=("CompleteJob",), resources=("pay",)),)
    async with cluster(access=Access(rules)) as (broker, _, client):
        for key in (-(1 << 63), -1, (1 << 51) + 9, (1 << 63) - 1):
            job = zeebe.CompleteJobRequest(jobKey=key)
            code, text = await in_thread(client.refused, "CompleteJob", job)
            assert code is grpc.StatusCode.NOT_FOUND, text
        job = zeebe.ActivatedJob(type="pay", bpmnProcessId="order", variables="{}")
        broker.active[(1 << 51) + 9] = job, 0
        done = zeebe.CompleteJobRequest(jobKey=(1 << 51) + 9)
        assert await in_thread(client.ask, "CompleteJob", done) == b""


async def test_completing_a_job_while_its_broker_is_down_is_unavailable_and_not_denied() -> None:
    """PERMISSION_DENIED would make the worker abandon a job that it may complete."""
    rules = (Rule(callers=("anonymous",), calls=("CompleteJob",), resources=("pay",)),)
    async with edge("127.0.0.1:9", access=Access(rules)) as (_, client):
        job = zeebe.CompleteJobRequest(jobKey=(1 << 51) + 9)
        code, text = await in_thread(client.refused, "CompleteJob", job)
        assert code is grpc.StatusCode.UNAVAILABLE, text


async def test_the_edge_calls_subclasses_of_access_and_authentication_through_their_override():
    called = []

    def overriding(base):
        class Subclass(base):
            async def __call__(self, call, proceed):
                called.append(base)
                return await super().__call__(call, proceed)

        return Subclass

    authentication = overriding(Authentication)([])
    access = overriding(Access)([Rule(callers=("anonymous",), calls=("Topology",))])
    async with cluster(authentication=authentication, access=access) as (_, _, client):
        code, _ = await in_thread(client.refused, "DeployResource")
    assert (code, called) == (grpc.StatusCode.UNAUTHENTICATED, [Authentication, Access])
