"""Simulates an outage among two or three gRPC servers, in virtual time.

Only the event loop, the connections and the servers are models. The pool, its health checks, the
balancer, `Group` and the edge's forwarding are the real ones.
"""

import itertools
import math
import random
from collections import deque
from contextlib import closing, suppress
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import NamedTuple

import pytest

import ztransport as zt
from tests.support.virtual_time import Loop, Notifier, Waiter
from ztransport._core.health import CHECK, NOT_SERVING, SERVING
from ztransport._core.redial import Backoff
from ztransport._group.health import status_of
from ztransport._group.pool import Pool
from ztransport._group.replica import Target
from ztransport.edge import Call, Caller, zeebe
from ztransport.edge._upstream.route import UpstreamRoute
from ztransport.edge._upstream.servers import Upstreams
from ztransport.edge._upstream.streams import StreamForwarder
from ztransport.grpc import Status

METHOD = f"{zeebe.SERVICE}/CreateProcessInstance"
NAMES = "abc"
ROUND_TRIP_SECONDS = 0.002
REJECTED = {"denied": Status.PERMISSION_DENIED, "missing": Status.NOT_FOUND}
"""The callers whose calls every server rejects."""


class State(NamedTuple):
    """How a server behaves for a while."""

    slowdown: float = 1.0
    queue: int = 4
    """The calls and checks that may wait for a worker. The server or its sidecar refuses more."""
    shed: float = 0.0
    """The share of calls that are refused at random. A sidecar refuses checks too."""
    status: Status | None = None
    """The status with which every call ends at once, while checks pass."""
    is_serving: bool = True
    """What the health service reports, even if calls still work."""
    is_down: bool = False
    is_stopping: bool = False
    """Whether a server that is down still finishes the calls that it has accepted."""
    is_frozen: bool = False
    hangs: bool = False
    """Whether calls never end, while checks pass."""
    loses_checks: bool = False
    has_health_service: bool = True


class Situation(NamedTuple):
    """The states that the affected servers go through, by their start, and the traffic."""

    states: dict[float, State]
    workers: int = 4
    call_seconds: float = 0.4
    timeout: float = 3.0
    seconds: float = 22.0
    batch: int = 1
    """How many calls arrive together."""
    foreign: float = 0.0
    """The share of the load that other programs send, round robin."""
    misses: float = 0.0
    """The share of lookups that end with ``NOT_FOUND``, which is then no failure. They begin with
    the first of the states.
    """
    servers: int = len(NAMES)
    quiet_seconds: float = 0.1
    """The time before the first call."""


class Row(NamedTuple):
    """The circumstances of one run."""

    has_sidecar: bool
    affected: int
    load: float
    """The ordinary calls, as a share of what the servers can do when healthy."""


@dataclass
class Outcome:
    """What has happened to the ordinary calls, and to the servers."""

    calls: int = 0
    failed: int = 0
    seconds: float = 0.0
    """The total duration of the calls."""
    changes: dict[str, list[float]] = field(default_factory=lambda: {name: [] for name in NAMES})
    """By server, the times at which health checks took it out of service and back, in turn."""

    @property
    def mean_seconds(self):
        return self.seconds / self.calls


class Server:
    """Workers and a queue, which keeps the place of a call even after its caller has given up."""

    def __init__(self, loop, workers, has_sidecar, seed):
        self.state, self.has_sidecar = State(), has_sidecar
        self._loop, self._idle, self._random = loop, workers, random.Random(seed)
        self._queue, self._postponed = deque(), []

    def change(self, state):
        self.state = state
        for arguments in self._postponed:
            self._loop.call_later(0.0, *arguments)
        self._postponed.clear()

    def receive(self, waiter, subject, payload):
        state = self.state
        if state.is_frozen:
            self._postponed.append((self.receive, waiter, subject, payload))
        elif state.loses_checks if subject == CHECK else state.hangs:
            pass
        elif subject == CHECK and not state.is_serving:
            is_shed = self._random.random() < state.shed
            waiter.end(zt.Rejected(Status.RESOURCE_EXHAUSTED) if is_shed else NOT_SERVING)
        elif (refusal := self._refusal(subject == CHECK, payload)) is not None:
            waiter.end(refusal)
        else:
            self._queue.append((waiter, float(payload or 0)))
            self._work()

    def _refusal(self, is_check, payload):
        state = self.state
        is_shed = self._random.random() < state.shed
        is_full = not self._idle and len(self._queue) >= state.queue
        if self.has_sidecar and (state.is_down or is_shed or is_full):
            error = zt.ConnectionLost("the server answered HTTP 503", "unknown")
            error._defect = "bad_gateway"
            return error
        if is_check and state.is_down:
            return NOT_SERVING
        reasons = [
            (state.is_down, Status.UNAVAILABLE),
            (is_check and not state.has_health_service, Status.UNIMPLEMENTED),
            (is_full or (is_shed and not is_check), Status.RESOURCE_EXHAUSTED),
            (state.status and not is_check, state.status),
            (payload.isalpha(), REJECTED.get(payload.decode())),
        ]
        return next((zt.Rejected(code) for applies, code in reasons if applies), None)

    def _work(self):
        while self._idle and self._queue:
            waiter, seconds = self._queue.popleft()
            if waiter.outcome is None:
                self._idle -= 1
                self._loop.call_later(seconds * self.state.slowdown, self._finish, waiter)

    def _finish(self, waiter):
        if self.state.is_frozen:
            self._postponed.append((self._finish, waiter))
            return
        is_lost = self.state.is_down and not self.state.is_stopping
        waiter.end(zt.Rejected(Status.UNAVAILABLE) if is_lost else SERVING)
        self._idle += 1
        self._work()


class Stream:
    """What a group and the edge use of a `zt.Stream` with one message each way."""

    sent_count, trailers, is_closed = 1, (), True

    def __init__(self, start):
        self._start, self._on_end = start, id

    async def _enter(self, **_):
        self.reply = self._start(self._call_timeout)

    @property
    def headers(self):
        return None if self.reply.outcome is None else ()

    @property
    def is_peer_finished(self):
        return isinstance(self.reply.outcome, bytes)

    async def _readable(self):
        with suppress(zt.Error):
            await self.reply

    def _batch(self):
        return [self.reply.unwrap()]

    def close(self):
        self._on_end(None if self.is_peer_finished else self.reply.outcome)

    _finish = _forward = staticmethod(lambda *_: True)


class Connection:
    """What a pool uses of a `Peer`."""

    node_id = ""
    _takes_calls = _has_capacity = True
    is_away = _has_unread_input = False
    _seconds_since_progress = math.inf

    def __init__(self, loop, server):
        self._loop, self._server, self._closed = loop, server, Waiter()
        self._calls, self._streams = [], []

    def open_stream(self, subject, payload, **_):
        return Stream(lambda timeout: self._send(self._streams, subject, payload, timeout))

    def _request(self, subject, payload, timeout, _metadata):
        return self._send(self._calls, subject, payload, timeout)

    def _send(self, waiters, subject, payload, timeout):
        waiters.append(waiter := Waiter())
        self._loop.call_later(ROUND_TRIP_SECONDS, self._server.receive, waiter, subject, payload)
        if timeout is not None:
            self._loop.call_later(timeout, self._expire, waiter)
        return waiter

    def _expire(self, waiter):
        if waiter.outcome is None:
            waiter.end(zt.DeadlineExceeded("no reply", "unknown"))

    @property
    def _load(self):
        return sum(each.outcome is None for each in self._calls), self._streams_open

    @property
    def _streams_open(self):
        self._streams[:] = [each for each in self._streams if each.outcome is None]
        return len(self._streams)

    def statistics(self):
        acknowledges = self._server.has_sidecar or not self._server.state.is_frozen
        received = SimpleNamespace(pings=int(acknowledges), streams=SimpleNamespace(messages=0))
        return SimpleNamespace(sent=SimpleNamespace(pings=1), received=received)

    def _retiring(self):
        return self._closed

    def _close(self):
        self._closed.end(zt.Closed("closed"))

    _retire = _close
    _interrupt = staticmethod(Waiter.end)
    _opening = _name = staticmethod(lambda *_: None)


def round_robin(pool):
    """The baseline, which ignores load, failures and health."""
    connections = itertools.cycle([pool.node._new_peer(name) for name in pool.node.servers])
    return lambda _, payload, timeout: next(connections)._request(METHOD, payload, timeout, ())


def _group(pool):
    pool.update({name: Target(name) for name in pool.node.servers})
    return zt.Group(pool)


def group(pool):
    opened = _group(pool)
    return lambda _, payload, timeout: opened.request(METHOD, payload, timeout=timeout)


def group_keys(pool):
    opened = _group(pool)
    return lambda _, payload, timeout: opened.request(METHOD, payload, key=payload, timeout=timeout)


def group_streams(pool):
    opened = _group(pool)

    async def request(_, payload, timeout):
        with closing(await opened.open_stream(METHOD, payload, timeout=timeout)) as stream:
            await stream.reply

    return request


def _route(pool):
    names = SimpleNamespace(targets={name: {name: Target(name)} for name in pool.node.servers})
    pool.is_shared = True
    pool.update({name: Target(name) for name in pool.node.servers})
    return UpstreamRoute(Upstreams(pool, names), None, forward_credentials=False)


def edge_streams(pool):
    forwarder = StreamForwarder(route := _route(pool), route._upstreams)

    def request(caller, payload, timeout):
        client = SimpleNamespace(is_peer_finished=True, sent_count=1, set_trailers=id)
        client._batch = lambda: [payload]
        call = Call("shop.Orders/Place", b"", {}, None, stream=client, request=client, wait=timeout)
        call.caller = Caller(caller, "client", "token")
        return forwarder.stream(call, client)

    return request


def edge(pool):
    route = _route(pool)

    async def request(caller, payload, timeout):
        call = Call(METHOD, payload, {}, None, caller=Caller(caller, "client", "token"))
        choice = await route.choose(call, timeout)
        try:
            await route.request(choice, call, ())
        except zt.Error as error:
            raise route.status(call, error) from None

    return request


def _pool(loop, servers, patch):
    for module in ("pool", "health", "hedging"):
        patch.setattr(f"ztransport._group.{module}.Notifier", Notifier)
    patch.setattr("ztransport._group.group.Tallies", id)
    patch.setattr("ztransport._group.balancer._RANDOM", random.Random(0))
    patch.setattr("ztransport._group.calls.random", random.Random(0))
    patch.setattr("ztransport._group.group.before_failing", loop.raise_if_cancelled)
    patch.setattr("ztransport._group.group.pause_if_due", loop.raise_if_cancelled)
    patch.setattr("ztransport.edge._upstream.streams.seconds_left", lambda call: call.wait)
    patch.setattr("ztransport._backends.base.running", lambda: loop)
    node = SimpleNamespace(
        **dict.fromkeys(["engine", "_log", "_node_token"]),
        **dict.fromkeys(["_is_draining", "_is_closed", "_dials_tls"], False),
        servers=servers,
        _driver=loop,
        _limits=zt.Limits(),
        _begin=loop.start,
        _memberships=set(),
        _open_group=lambda *_: None,
        _close_group=lambda *_: None,
        _backoff=lambda: Backoff(zt.Limits(), loop.now),
        _new_peer=lambda name, *_, **__: Connection(loop, servers[name]),
    )
    pool = Pool(node, "simulated", "grpc")
    pool.is_real_time = True  # The connections time calls out, as the engine does.
    return pool


def _arrivals(situation, row, callers):
    """Yield the time, caller and payload of each call. The payload is its seconds of work."""
    chance, now = random.Random(0), situation.quiet_seconds
    rate = row.load * situation.servers * situation.workers / situation.call_seconds
    while (now := now + chance.expovariate(rate / situation.batch)) < situation.seconds:
        for _ in range(situation.batch):
            caller, work = chance.choice("xyz"), chance.uniform(0.5, 1.5) * situation.call_seconds
            caller = str(now) if callers == "many" else caller
            is_foreign = situation.foreign and chance.random() < situation.foreign
            may_miss = situation.misses and now > min(situation.states)
            is_miss = may_miss and chance.random() < situation.misses
            yield now, None if is_foreign else caller, b"missing" if is_miss else b"%f" % work
            other_at = chance.uniform(0.1, situation.seconds)
            if callers in REJECTED:
                yield other_at, callers, callers.encode()


def simulate(front, situation, row, callers, arrivals=None):
    """Make a row's calls, or else ``arrivals``, through ``front``, such as `group` or `edge`.

    ``callers`` is ``few``, ``many`` with one call each, or one of `REJECTED`: a few, and that one.
    """
    loop, outcome, ignored = Loop(), Outcome(), Outcome()
    names = NAMES[: situation.servers]
    servers = {name: Server(loop, situation.workers, row.has_sidecar, name) for name in names}
    for name, (at, state) in itertools.product(NAMES[: row.affected], situation.states.items()):
        loop.call_later(at, servers[name].change, state)

    async def call(caller, payload):
        began, counted = loop.now(), outcome if caller and caller not in REJECTED else ignored
        try:
            await (request if caller else foreign)(caller, payload, situation.timeout)
        except zt.Error as error:
            counted.failed += not (situation.misses and status_of(error) == Status.NOT_FOUND)
        counted.calls += 1
        counted.seconds += loop.now() - began

    async def watch():
        while await pool.changed.wait() and not pool.is_closed:
            for name, replica in pool.replicas.items():
                if replica.is_unhealthy != len(outcome.changes[name]) % 2:
                    outcome.changes[name].append(round(loop.now(), 3))

    with pytest.MonkeyPatch.context() as patch:
        request = front(pool := _pool(loop, servers, patch))
        foreign = round_robin(pool)
        loop.start(watch)
        for at, caller, payload in arrivals or _arrivals(situation, row, callers):
            loop.start(call, caller, payload, after=at)
        loop.run_until(situation.seconds + situation.timeout)
        pool.close()
        loop.run_until(loop.now() + 1)
    return outcome
