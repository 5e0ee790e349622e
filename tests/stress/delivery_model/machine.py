"""The Hypothesis state machine. Each rule is something that an application may do at any time."""

import itertools
import queue
import sys
from collections import Counter
from contextlib import ExitStack

import hypothesis
from hypothesis import strategies as st
from hypothesis.stateful import (
    RuleBasedStateMachine,
    initialize,
    invariant,
    precondition,
    rule,
    run_state_machine_as_test,
)

import ztransport as zt
from tests.stress.delivery_model.backends import BACKENDS, HANG_SECONDS, Trio
from tests.stress.delivery_model.flows import Stream, Topic
from tests.stress.delivery_model.handlers import Handled
from ztransport.gateway import open_gateway

LIMITS = {
    "default": zt.Limits(),
    "few bytes": zt.Limits(message_bytes_max=64 << 10, connection_bytes_max=4 << 20),
    "few messages": zt.Limits(
        subject_window_count=256, stream_window_count=64, request_window_count=64
    ),
}
BURST_BYTES_MAX = 2 << 20
STREAMS_MAX = 4
"""The most streams open at once. Many more unread ones could use up a connection's window."""

counts = st.sampled_from([1, 3, 20, 100, 300])
sizes = st.sampled_from([10, 1_000, 20_000, 60_000])
indexes = st.integers(0, 11)
sides = st.integers(0, 1)
readings = st.sampled_from(["singly", "batches", "hold"])
with_streams = precondition(lambda self: self.streams)


def pick(items, index):
    return items[index % len(items)]


def reply_to(request):
    number, size = request.split()
    return number.ljust(int(size))


class Delivery(RuleBasedStateMachine):
    """A server and its clients, with or without a gateway between them."""

    def __init__(self, backend):
        super().__init__()
        self.stack = ExitStack()
        self.backend = self.stack.enter_context(BACKENDS[backend]().running())
        self.accepted = queue.SimpleQueue()
        self.clients, self.streams, self.topics = [], [], []
        self.orders, self.attempts, self.booked = itertools.count(), Counter(), Counter()

    @initialize(
        limits=st.sampled_from(list(LIMITS)),
        clients=st.sampled_from([1, 2, 12]),
        gateway=st.booleans(),
    )
    def start(self, limits, clients, gateway):
        call = self.backend.call
        self.limits, self.is_direct = LIMITS[limits], not gateway
        self.settings = {"cluster": "model", "tls": None, "limits": self.limits, "drain_timeout": 0}
        server = self._open_node("127.0.0.1:0", "server")
        address = self._open_gateway(server) if gateway else server.address
        self.clients = [self._open_node(None, f"client-{number}") for number in range(clients)]
        self.peers = [call(client.connect, address) for client in self.clients]
        self.handled = Handled(self.backend, server, self.peers)
        self.stack.callback(self.handled.release)
        for subject in ("a", "b"):
            subscription = call(server.subscribe, subject, buffer_bytes_max=0)
            self.topics.append(Topic(self.backend, subscription, self.peers))
        if not gateway:
            # Also test the reverse direction, in which the server makes calls to its first client.
            callers = []
            call(server.handle, "hello", lambda message: callers.append(message.peer))
            call(self.peers[0].request, "hello", b"")
            self.peers.insert(1, callers[0])

    def _open_node(self, address, node_id):
        backend = self.backend
        opened = backend.zt.open_node(address, node_id=node_id, **self.settings)
        node = self.stack.enter_context(backend.entered(opened))
        backend.call(node.handle_stream, "publish", backend.stream_handler(self.accepted))
        backend.call(node.handle, "get", backend.handler(lambda message: reply_to(message.payload)))
        backend.call(node.handle, "book", backend.handler(self._book))
        return node

    def _book(self, message):
        """Handle an order: refuse it as often as its payload says, then count it as executed.

        The payload also says whether the handler then replies or fails.
        """
        _, refusals, ending = message.payload.split()
        self.attempts[message.payload] += 1
        if self.attempts[message.payload] <= int(refusals):
            raise zt.Overloaded("not now")
        self.booked[message.payload] += 1
        if ending == b"library":
            message.set_trailers({"only": b"gRPC has them"})
        elif ending == b"bug":
            raise KeyError(ending)
        return bytes(self.limits.message_bytes_max + 1 if ending == b"oversize" else 1)

    def _open_gateway(self, server):
        loop = self.stack.enter_context(Trio().running())
        opened = open_gateway(
            "127.0.0.1:0", brokers=[server.address], node_id="gateway", **self.settings
        )
        return self.stack.enter_context(loop.entered(opened)).node.address

    def teardown(self):
        with self.stack:
            if sys.exception() is None:
                self._everything_arrives()

    def _everything_arrives(self):
        for stream in self.streams:
            stream.complete()
        for topic in self.topics:
            topic.receive(topic.outstanding, in_batches=True)
            for flow in topic.flows:
                flow.wait_for_sender()
            topic.close()
        self.handled.hold(count=40)
        for client in self.clients:
            is_drained = self.backend.call(client.drain, HANG_SECONDS, within=None)
            assert is_drained, "a node with nothing left to do did not drain"
        self.handled.shut_down()

    @rule(peer=indexes, count=st.sampled_from([1, 20, 200]), size=sizes)
    def request(self, peer, count, size):
        requests = [b"%d %d" % (number, size) for number in range(count)]
        request_many = pick(self.peers, peer).request_many
        replies = self.backend.call(
            request_many, "get", requests, timeout=HANG_SECONDS, within=None
        )
        for request, reply in zip(requests, replies, strict=True):
            assert reply == reply_to(request), f"a request got no reply: {reply!r:.200}"

    @rule(
        peer=indexes,
        refusals=st.integers(0, 2),
        ending=st.sampled_from([b"reply", b"oversize", b"library", b"bug"]),
    )
    def retry_while_safe(self, peer, refusals, ending):
        order = b"%d %d %s" % (next(self.orders), refusals, ending)
        request_many = pick(self.peers, peer).request_many
        for _ in range(refusals + 2):
            [reply] = self.backend.call(
                request_many, "book", [order], timeout=HANG_SECONDS, within=None
            )
            if not (isinstance(reply, zt.Error) and reply.retry_safe):
                break
        assert self.booked[order] == 1, f"safe retries ran the work {self.booked[order]} times"

    # Rules that send and consume one-way messages.

    @rule(topic=sides, senders=st.sampled_from([1, 12]), count=counts, size=sizes)
    def publish(self, topic, senders, count, size):
        for flow in self.topics[topic].flows[:senders]:
            flow.send(min(count, BURST_BYTES_MAX // size), size)

    @rule(senders=st.sampled_from([1, 12]), count=counts, size=st.sampled_from([10, 1_000]))
    def publish_to_a_handler(self, senders, count, size):
        self.handled.send(senders, count, size)

    @rule(topic=sides, sender=indexes, count=counts, size=sizes)
    def publish_and_cancel(self, topic, sender, count, size):
        pick(self.topics[topic].flows, sender).send_until_blocked(count, size)

    @rule(topic=sides, count=counts, in_batches=st.booleans(), then_cancel=st.booleans())
    def consume(self, topic, count, in_batches, then_cancel):
        self.topics[topic].receive(count, in_batches)
        if then_cancel:
            self.topics[topic].receive_or_cancel()

    # Rules that open, use and leave streams.

    @precondition(lambda self: len(self.streams) < STREAMS_MAX)
    @rule(
        peer=st.integers(0, 2),
        reading=st.tuples(readings, readings),
        writers=st.sampled_from([(0,), (1,), (0, 1)]),
        count=counts,
        size=sizes,
        finish=st.booleans(),
    )
    def open_stream(self, peer, reading, writers, count, size, finish):
        window_count = self.limits.stream_window_count
        stream = Stream(self.backend, pick(self.peers, peer), self.accepted, reading, window_count)
        self.stack.callback(stream.close)
        self.streams.append(stream)
        for side in writers:
            self.send(-1, side, count, size, cancel=False, finish=finish)

    @with_streams
    @rule(
        stream=indexes,
        side=sides,
        count=counts,
        size=sizes,
        cancel=st.booleans(),
        finish=st.booleans(),
    )
    def send(self, stream, side, count, size, cancel, finish):
        direction = pick(self.streams, stream).directions[side]
        if not direction.is_finished:
            (direction.send_until_blocked if cancel else direction.send)(count, size)
        if finish:
            direction.finish()

    @with_streams
    @rule(stream=indexes, side=sides, count=counts, then_cancel=st.booleans())
    def read(self, stream, side, count, then_cancel):
        direction = pick(self.streams, stream).directions[1 - side]
        direction.receive(count)
        if then_cancel:
            direction.receive_or_cancel()

    @with_streams
    @rule(stream=indexes, side=sides, but=st.integers(0, 2))
    def acknowledge(self, stream, side, but):
        direction = pick(self.streams, stream).directions[1 - side]
        direction.acknowledge(but)
        direction.wait_for_count()

    @with_streams
    @rule(stream=indexes, side=sides, after=st.integers(0, 3), has_failed=st.booleans())
    def leave(self, stream, side, after, has_failed):
        self.read(stream, side, after, then_cancel=False)
        self.streams.pop(stream % len(self.streams)).leave(side, has_failed, self.is_direct)

    @invariant()
    def only_finished_messages_are_acknowledged(self):
        for stream in self.streams:
            for direction in stream.directions:
                direction.check_count()


def run(backend, seed, examples):
    """Run the state machine, and raise its first failure with the steps that led to it.

    The seed fixes the steps but not the timing of real sockets, so failures are not shrunk.
    """
    settings = hypothesis.settings(
        max_examples=examples,
        stateful_step_count=25,
        deadline=None,
        database=None,
        phases=[hypothesis.Phase.generate],
        report_multiple_bugs=False,
        suppress_health_check=list(hypothesis.HealthCheck),
    )
    run_state_machine_as_test(hypothesis.seed(seed)(lambda: Delivery(backend)), settings=settings)
