"""zenoh between two sessions: queries, and a publisher that blocks instead of dropping."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

import zenoh

from comparisons.contenders import blocking
from comparisons.contenders.frames import Tally
from comparisons.contenders.protocol import EVERY_WORK, Config, Sample, free_port


def _open(config: Config, port: int, *, is_server: bool) -> Any:
    endpoint = f"{'tcp' if config.trust_path is None else 'tls'}/{config.host}:{port}"
    chosen = {
        "mode": "peer" if is_server else "client",
        f"{'listen' if is_server else 'connect'}/endpoints": [endpoint],
        "scouting/multicast/enabled": False,
        # With shared memory, large messages would bypass the encrypted connection.
        "transport/shared_memory/enabled": False,
        "transport/link/tls": {
            "root_ca_certificate": config.trust_path,
            "listen_certificate": config.chain_path,
            "listen_private_key": config.key_path,
        },
    }
    settings = zenoh.Config()
    for name, value in chosen.items():
        settings.insert_json5(name, json.dumps(value))
    return zenoh.open(settings)


def serve(config: Config, ready: Callable[[int], None]) -> None:
    """Serve until the process is ended."""
    tally, port = Tally(), free_port(config)

    def echo(query: Any) -> None:
        query.reply("echo", query.payload.to_bytes())

    with _open(config, port, is_server=True) as session:
        session.declare_queryable("echo", echo)
        session.declare_queryable("count", lambda query: query.reply("count", tally.reply(b"")))
        session.declare_subscriber("each", lambda sample: tally.take(sample.payload.to_bytes()))
        ready(port)
        threading.Event().wait()


def _reply(replies: Any) -> bytes:
    payload: bytes = replies.recv().ok.payload.to_bytes()
    return payload


def _querier(session: Any, key: str, *, express: bool) -> Any:
    return session.declare_querier(key, consolidation=zenoh.ConsolidationMode.NONE, express=express)


def drive(config: Config) -> Sample:
    """Run the client for the workload in `config`, and return its last measurement."""
    work = EVERY_WORK[config.work]
    with _open(config, config.port, is_server=False) as session:
        if work.callers:
            querier = _querier(session, "echo", express=work.callers == 1)
            send_request = partial(querier.get, payload=bytes(work.payload_bytes))
            return blocking.measure_pipelined(config, send_request, _reply)
        block = zenoh.CongestionControl.BLOCK
        publisher = session.declare_publisher("each", congestion_control=block)
        with _open(config, config.port, is_server=False) as second:
            count = _querier(second, "count", express=True)
            return blocking.measure_one_way(config, publisher.put, lambda: _reply(count.get()))
