"""A group's request has four implementations, for speed. All must treat an outcome alike."""

import queue
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

import ztransport.sync as zt
from tests.support.waiting import HANG_SECONDS, block_until
from ztransport._group import calls
from ztransport.pubsub._lanes.groups import through_group

SUBJECT = "publish"
"""The only subject that a lane can send."""


def through_group_request(group, timeout):
    return group._loop.run(group._inner.request, SUBJECT, b"", timeout=timeout)


def through_ask(group, timeout):
    """Drive `calls.ask` as its callers do, which leave the choice of a retry to `Call`."""

    async def request():
        with group._inner._call(SUBJECT, None, timeout) as call:
            call.pool.counts.count_call()
            while True:
                replica = await call.next_replica()
                try:
                    return await calls.ask(call, replica, b"", None)
                except zt.Error as error:
                    if not call.retries(replica, error):
                        raise

    return group._loop.run(request)


def through_a_lane(group, timeout):
    async def request():
        call = through_group(group._inner, 0, timeout)
        try:
            return await call.attempt(b"", None, timeout)
        finally:
            if call.is_held:
                call.release()

    return group._loop.run(request)


def through_a_tally(group, timeout):
    # Without a key, the extension would defer a call to a suspected replica to `Group.request`.
    return group.request(SUBJECT, b"", key="key", timeout=timeout)


every_path = pytest.mark.parametrize(
    "request_through", [through_group_request, through_ask, through_a_lane, through_a_tally]
)


@pytest.fixture
def site(monkeypatch, request_through):
    """A group of one replica, which takes its next actions from a queue, and otherwise replies."""

    def handle(message):
        return b"reply" if actions.empty() else actions.get()(message)

    monkeypatch.setattr(calls, "PAUSE_SECONDS", 0)
    actions = queue.SimpleQueue()
    with ExitStack() as stack:
        server, client = (
            stack.enter_context(
                zt.open_node(at, cluster="c", node_id="n", tls=None, drain_timeout=0)
            )
            for at in ("127.0.0.1:0", None)
        )
        server.handle(SUBJECT, handle)
        group = stack.enter_context(zt.open_group(client, [server.address]))
        assert request_through(group, HANG_SECONDS) == b"reply"  # A lane opens on its first call.
        pool = group._inner._pool
        yield SimpleNamespace(
            group=group, actions=actions, pool=pool, replica=pool.replicas[server.address]
        )


def raising(error):
    def act(_):
        raise error

    return act


def hang_up(message):
    HELD.append(message.defer())
    message.peer.close()


def counters(site):
    names = "calls", "errors", "timeouts", "retries"
    return {name: getattr(site.replica, name) for name in names} | {
        "earned": site.pool.counts.calls
    }


HELD = []
"""The replies that a handler has deferred. Dropping one would fail its request."""

OVERLOADED = raising(zt.Overloaded("full"))

# The handler's actions; the caller's result and its `retry`; the replica's `failures` afterwards;
# and the increase of its calls, errors, timeouts and retries.
OUTCOMES = {
    "reply": ([], b"reply", None, 0, (1, 0, 0, 0)),
    "rejection": ([raising(zt.Rejected(404, "no"))], zt.Rejected, "failed", 0, (1, 0, 0, 0)),
    "failure": ([raising(KeyError())], zt.HandlerFailure, "failed", 2, (1, 1, 0, 0)),
    "refusal": (
        [raising(zt.NotAuthorized("no", "failed"))],
        zt.NotAuthorized,
        "failed",
        1,
        (1, 1, 0, 0),
    ),
    "overload, then a reply": ([OVERLOADED], b"reply", None, 0, (2, 1, 0, 1)),
    "lasting overload": ([OVERLOADED] * 3, zt.Overloaded, "not_started", 4, (3, 3, 0, 3)),
    "lost connection": ([hang_up], zt.ConnectionLost, "unknown", 1, (1, 1, 0, 0)),
    "timeout": (
        [lambda message: HELD.append(message.defer())],
        zt.DeadlineExceeded,
        "unknown",
        2,
        (1, 1, 1, 0),
    ),
}


@every_path
@pytest.mark.parametrize("outcome", OUTCOMES)
def test_an_outcome_has_the_same_result_and_counts_on_every_path(site, request_through, outcome):
    actions, result, retry, failures, increases = OUTCOMES[outcome]
    for action in actions:
        site.actions.put(action)
    site.replica.failures, before = 1, counters(site)
    if isinstance(result, bytes):
        assert request_through(site.group, HANG_SECONDS) == result
    else:
        with pytest.raises(result) as raised:
            request_through(site.group, 0.05 if outcome == "timeout" else HANG_SECONDS)
        assert (raised.value.retry, SUBJECT in raised.value.request) == (retry, True)
    block_until(lambda: site.replica.failures == failures)  # A tally reports on the loop.
    assert [count - before[name] for name, count in counters(site).items()] == [*increases, 1]
    assert (site.replica.running, site.pool.counts.running) == (0, 0)


@every_path
@pytest.mark.parametrize("failures", [0, 1])
def test_a_reply_ends_the_suspicion_of_its_own_subject_on_every_path(
    site, request_through, failures
):
    site.replica.failures = failures
    site.replica.suspicion.update({SUBJECT: 1, "other": 1})
    site.replica.failing_callers.update({(SUBJECT, ""): True, ("other", ""): True})
    assert request_through(site.group, HANG_SECONDS) == b"reply"
    block_until(lambda: site.replica.failing_callers == {("other", ""): True})
    assert (site.replica.suspicion, site.replica.failures) == ({"other": 1}, 0)


@every_path
@pytest.mark.parametrize("suspicion", [{}, {"other": 1}])
def test_a_reply_of_a_replica_in_good_standing_needs_no_verdict_on_any_path(
    site, request_through, suspicion
):
    site.replica.suspicion.update(suspicion)
    before = site.replica.succeeded_at
    assert request_through(site.group, HANG_SECONDS) == b"reply"
    assert (site.replica.succeeded_at, site.replica.suspicion) == (before, suspicion)
