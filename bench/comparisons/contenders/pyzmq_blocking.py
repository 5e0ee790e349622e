"""pyzmq's blocking sockets, encrypted with CURVE: ZeroMQ has no TLS."""

from __future__ import annotations

import json
import threading
import time
from collections.abc import Callable
from functools import partial
from typing import Any

import zmq

from comparisons.contenders import blocking
from comparisons.contenders import protocol as works
from comparisons.contenders.frames import Tally
from comparisons.contenders.protocol import EVERY_WORK, FANOUT, SUBSCRIBERS, Config, Sample

JOIN_PAUSE_S = 0.1
TIMEOUT_MS = 30_000
REPLICAS = [f"replica-{number}" for number in range(works.REPLICAS)]
SINKS = [f"sink-{number}" for number in range(works.REPLICAS)]


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve each messaging pattern on its own socket and thread.

    The reported port is a plaintext socket that tells clients the other ports and the server's key.
    """
    context, tally, (public, secret) = zmq.Context(), Tally(), zmq.curve_keypair()
    ports: dict[str, int] = {}

    def bound(name: str, kind: int) -> Any:
        socket = context.socket(kind)
        socket.backlog = 2 * SUBSCRIBERS
        if config.trust_path is not None and name != "directory":
            socket.curve_server, socket.curve_secretkey = True, secret
        ports[name] = socket.bind_to_random_port(f"tcp://{config.host}")
        return socket

    jobs: list[Callable[[], object]] = [
        partial(_echo, bound("echo", zmq.REP)),
        partial(_route, bound("pipelined", zmq.ROUTER)),
        partial(_pull, bound("each", zmq.PULL), tally),
        partial(_reply_forever, bound("count", zmq.REP), tally.reply),
        partial(zmq.proxy, bound("publish", zmq.PULL), bound("subscribe", zmq.PUB)),
        *(partial(_route, bound(name, zmq.ROUTER)) for name in REPLICAS),
        *(partial(_sink, bound(name, zmq.ROUTER)) for name in SINKS),
    ]
    for serving in jobs:
        threading.Thread(target=serving, daemon=True).start()
    directory = bound("directory", zmq.REP)
    ready(ports["directory"])
    _reply_forever(directory, lambda _: json.dumps([public.decode(), ports]).encode())


def _echo(socket: Any) -> None:
    while True:
        socket.send(socket.recv())


def _route(socket: Any) -> None:
    """Echo without REP's empty delimiter frame, which CURVE would encrypt separately."""
    send, receive, more = socket.send, socket.recv, int(zmq.SNDMORE)
    while True:
        send(receive(), more)  # The caller's routing id, which is not transmitted.
        send(receive())


def _sink(socket: Any) -> None:
    """Drop messages, but echo an empty one, which confirms those before it."""
    while True:
        caller = socket.recv()
        if not socket.recv():
            socket.send_multipart([caller, b""])


def _reply_forever(socket: Any, handler: Callable[[bytes], bytes]) -> None:
    while True:
        socket.send(handler(socket.recv()))


def _pull(socket: Any, tally: Tally) -> None:
    while True:
        tally.take(socket.recv())


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    context = zmq.Context()
    context.set(zmq.MAX_SOCKETS, 2 * SUBSCRIBERS)
    try:
        return _drive(config, _dialler(config, context))
    finally:
        context.destroy(linger=0)


def _dialler(config: Config, context: Any) -> Callable[..., Any]:
    directory, keys = context.socket(zmq.REQ), zmq.curve_keypair()
    directory.connect(f"tcp://{config.host}:{config.port}")
    server_key, ports = json.loads(_call(directory, b""))
    directory.close()

    def dial(names: str | list[str], kind: int) -> Any:
        socket = context.socket(kind)
        if config.trust_path is not None:
            socket.curve_serverkey = server_key.encode()
            socket.curve_publickey, socket.curve_secretkey = keys
        if EVERY_WORK[config.work].is_bulk:
            # Limit the send queue: by default it holds 1,000 messages, however large they are.
            socket.sndhwm = 16
        for name in [names] if isinstance(names, str) else names:
            socket.connect(f"tcp://{config.host}:{ports[name]}")
        return socket

    return dial


def _call(socket: Any, payload: bytes) -> bytes:
    socket.send(payload)
    reply: bytes = socket.recv()
    return reply


def _drive(config: Config, dial: Callable[..., Any]) -> Sample:
    work = EVERY_WORK[config.work]
    payload = bytes(work.payload_bytes)
    if config.work == FANOUT:
        return _fan_out(config, dial, payload)
    if config.work in works.WITH_REPLICAS:
        return _drive_replicas(config, dial, payload)
    if work.callers == 1:
        return blocking.measure_calls(config, partial(_call, dial("echo", zmq.REQ), payload))
    if work.callers:
        dealer = dial("pipelined", zmq.DEALER)
        return blocking.measure_pipelined(
            config, partial(dealer.send, payload), lambda _: dealer.recv()
        )
    count = partial(_call, dial("count", zmq.REQ), b"")
    send = dial("each", zmq.PUSH).send
    return blocking.measure_one_way(
        config, partial(send, copy=False) if work.is_bulk else send, count
    )


def _drive_replicas(config: Config, dial: Callable[..., Any], payload: bytes) -> Sample:
    """A DEALER with several peers sends to them in turn. A batch is a loop, as pyzmq has none."""

    def dealer(names: list[str]) -> Any:
        socket = dial(names, zmq.DEALER)
        socket.rcvtimeo = TIMEOUT_MS
        return socket

    def ask(sockets: list[Any], request: bytes) -> list[bytes]:
        for socket in sockets:
            socket.send(request)
        return [socket.recv() for socket in sockets]

    def send_many(socket: Any, payloads: list[bytes]) -> None:
        for payload in payloads:
            socket.send(payload)

    match config.work:
        case works.GROUP_SEND:
            spread = dealer(SINKS)
            settle = partial(ask, [spread] * len(SINKS), b"")
            return blocking.measure_bursts(config, partial(spread.send, payload), settle)
        case works.SEND_MANY:
            sink = dealer(SINKS[:1])
            send = partial(send_many, sink, [payload] * works.SMALL_BATCH)
            return blocking.measure_bursts(config, send, partial(_call, sink, b""))
        case works.REQUEST_ALL:
            call: Any = partial(ask, [dealer([name]) for name in REPLICAS], payload)
        case works.REQUEST_MANY:
            call = partial(ask, [dealer(REPLICAS[:1])] * works.SMALL_BATCH, payload)
        case _:
            names = REPLICAS if config.work == works.GROUP_REQUEST else REPLICAS[:1]
            call = partial(_call, dealer(names), payload)
    return blocking.measure_calls(config, call)


def _fan_out(config: Config, dial: Callable[..., Any], payload: bytes) -> Sample:
    publisher = dial("publish", zmq.PUSH)
    subscribers = [dial("subscribe", zmq.SUB) for _ in range(SUBSCRIBERS)]
    for subscriber in subscribers:
        subscriber.subscribe(b"")
    # A subscriber learns that it has joined only by receiving something.
    while not all(subscriber.poll(0) for subscriber in subscribers):
        publisher.send(b"joined?")
        time.sleep(JOIN_PAUSE_S)
    publisher.send(b"")
    for subscriber in subscribers:
        while subscriber.recv():
            pass

    def publish() -> None:
        publisher.send(payload)
        for subscriber in subscribers:
            subscriber.recv()

    return blocking.measure_calls(config, publish, SUBSCRIBERS)
