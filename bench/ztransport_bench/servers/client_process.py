"""The process that runs the user's client as the load of one variant.

It speaks the load generator's protocol, with two more events: "started" once the client is set up,
and "failed" before the process ends. A request of null shuts it down gracefully.
"""

from __future__ import annotations

import gc
import inspect
import itertools
import json
import logging
import os
import pickle
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

import ztransport as zt
from ztransport.statistics import PeerStatistics
from ztransport_bench.host.errors import BenchError
from ztransport_bench.host.tls_settings import NEGOTIATED
from ztransport_bench.plan.handler import Handler
from ztransport_bench.plan.variants import MTLS, PLAIN
from ztransport_bench.servers import (
    client_code,
    client_loops,
    mistakes,
    node_server,
    servicer_host,
    start_up,
    user_code,
)
from ztransport_bench.servers.client_answers import Answers
from ztransport_bench.servers.client_window import NO_CALL, SECOND_NS, Caller, Window

PARAMETERS = "define it as client(node, connect), and let it return or yield call(number)"
NO_SIZE = (
    "it has no parameter `size` for the bytes of --size or --sizes: define it as "
    "client(node, connect, size), or leave that option out"
)

Spec = dict[str, Any]
Reply = Callable[[object], None]


class _LoggedErrors(logging.Handler):
    """Reports the exception of one of the client's own handlers, which the node only logs."""

    def __init__(self, report: Callable[[BaseException], None]) -> None:
        super().__init__(logging.ERROR)
        self._report = report

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1]:
            self._report(record.exc_info[1])


class _Process:
    """Loads the user's client, and runs a window for each request."""

    def __init__(self, handler: Handler, start_s_max: float, reply: Reply) -> None:
        self._handler = handler
        self._reply = reply
        self._watchdog = start_up.Watchdog(start_s_max, self._report_failure)
        self._connections = 0
        self._peers: list[zt.Peer] = []
        self._tls: zt.TLSSession | None = None
        self._input = b""
        self._loop = ""

    def run(self) -> None:
        """Serve until the process is ended, or report the client's failure."""
        handler = self._handler
        try:
            preloaded = {*sys.modules}
            with self._watchdog:
                self._setup = handler.load()
            imported = {*sys.modules} - preloaded
            self._loop = handler.loop or client_code.guess_loop(
                self._setup, handler.module, imported
            )
            # The hash is taken before the client runs, because running may change its variables.
            self._own_code = handler.own_code or client_code.fingerprint(
                self._setup, handler.module
            )
            logging.getLogger("ztransport").addHandler(_LoggedErrors(self._report_error))
            node_server.run_under(self._loop, self._serve)
        except BaseException as error:
            self._report_error(next(servicer_host.flatten(error)))

    def _report_error(self, error: BaseException) -> None:
        if isinstance(error, BenchError):
            self._report_failure(str(error).removeprefix(f"{self._handler.title}: "))
        is_guess = self._loop and not self._handler.loop
        is_wrong = is_guess and mistakes.needs_other_loop(error, self._loop)
        text = user_code.described(error).rstrip()
        if isinstance(error, TypeError) and mistakes.TRACEBACK not in text:  # Its code never ran.
            text += f"; {PARAMETERS}"
        self._report_failure(text, self._loop if is_wrong else None)

    def _report_failure(self, text: str, wrong_loop: str | None = None) -> None:
        self._reply({"event": "failed", "error": text.rstrip(), "wrong_loop": wrong_loop})
        os._exit(1)  # A normal exit would wait for the client's threads.

    async def _read_line(self) -> bytes:
        """Read a command. The client's own tasks go on meanwhile."""
        while b"\n" not in self._input:
            await client_loops.readable(0)
            self._input += os.read(0, 1 << 16) or b"null\n"
        line, _, self._input = self._input.partition(b"\n")
        return line

    async def _serve(self) -> None:
        spec = json.loads(await self._read_line())
        setup = self._with_size(spec["payload_bytes"])
        async with zt.open_node(
            None,
            cluster=spec["cluster"],
            node_id=spec.get("node_id", "load"),
            tls=_tls_of(spec),
            limits=zt.Limits(**node_server.LIMITS),
        ) as self._node:
            arguments = self._node, partial(self._connect, spec)
            measure = partial(self._measure_windows, spec)
            await servicer_host.host_with(
                setup, arguments, self._watchdog, measure, self._report_error
            )

    def _with_size(self, size: int) -> Callable[..., Any]:
        """Bind the client's parameter `size`. Its default holds unless the user chose a size."""
        parameter = inspect.signature(self._setup).parameters.get("size")
        if parameter is None:
            if self._handler.needs_size:
                raise BenchError(NO_SIZE)
            return self._setup
        if self._handler.needs_size or parameter.default is parameter.empty:
            return partial(self._setup, size=size)
        return self._setup

    async def _connect(self, spec: Spec) -> zt.Peer:
        """Open a new connection over the variant."""
        self._connections += 1
        peer = await self._node.connect(
            spec["address"],
            pool=f"client-{self._connections}",
            protocol=spec["protocol"],
            server_name=spec["server_name"],
        )
        self._peers.append(peer)
        self._tls = peer.tls
        return peer

    async def _measure_windows(self, spec: Spec, call: Any) -> None:
        if not callable(call):
            raise BenchError(NO_CALL)
        self._caller = Caller(
            call,
            itertools.count(),
            client_loops.Timer(),
            self._awaits_reply,
            self._report_error,
            slowest_ns=int((self._handler.busy_s + self._handler.waits_s) * SECOND_NS),
            has_lost=spec["has_lost"],
        )
        self._answers = Answers(self._node)
        waited_s = time.monotonic() - start_up.quiet_clock()
        facts = {"loop": self._loop, "own_code": self._own_code, "waited_s": waited_s}
        self._reply({"event": "started", **facts, "code": self._handler.code or user_code.digest()})
        gc.freeze()  # A full collection of all modules would read as a pause of the server.
        warm_up_s = spec["warm_up_s"]
        while True:
            await self._measure(spec, warm_up_s)
            if not (spec := json.loads(await self._read_line())):
                return
            warm_up_s = spec["kept_warm_up_s" if spec["keep"] else "warm_up_s"]

    async def _measure(self, spec: Spec, warm_up_s: float) -> None:
        warm_up = Window(self._caller, {**spec, "probe_after_s": None}, warm_up_s)
        self._answers.begin()
        if warm_up_s:
            await warm_up.run()
        messages, payload_bytes = self._traffic()
        self._reply({"event": "begin"})
        await self._read_line()
        cpu_s = time.process_time()
        window = Window(self._caller, spec, spec["seconds"])
        await window.run()
        cpu_s = time.process_time() - cpu_s
        self._reply({"event": "end"})
        await self._read_line()
        messages_after, bytes_after = self._traffic()
        tls = self._tls
        self._reply(
            {
                "event": "result",
                **window.result(),
                "lost": warm_up.lost + window.lost,
                "is_answered": self._answers.has_any(),
                "cpu_s": cpu_s,
                "has_traffic": messages_after != messages,
                "bytes": bytes_after - payload_bytes,
                "negotiated": tls and {name: getattr(tls, name) for name in NEGOTIATED},
            }
        )

    def _awaits_reply(self) -> bool:
        return any(
            peer.requests_in_flight or peer.pending_calls for peer in self._peer_statistics()
        )

    def _traffic(self) -> tuple[int, int]:
        """Count the connections and messages over the variant, and the node's payload bytes."""
        messages = self._connections
        for statistics in self._peer_statistics():
            messages += sum(count.messages for count in _counts(statistics))
        return messages, sum(count.bytes for count in _counts(self._node.statistics()))

    def _peer_statistics(self) -> list[PeerStatistics]:
        """Read the counters of the peers, and forget those that the client has closed."""
        by_peer = {}
        for peer in self._peers:
            with suppress(zt.Closed):
                by_peer[peer] = peer.statistics()
        self._peers = list(by_peer)
        return list(by_peer.values())


def _counts(statistics: Any) -> list[Any]:
    """List the counters of a node's or a peer's messages, without the protocol's own."""
    kinds = "requests", "replies", "sends", "streams"
    return [getattr(way, kind) for way in (statistics.sent, statistics.received) for kind in kinds]


def _tls_of(spec: Spec) -> zt.TLSConfig | None:
    if spec["secured"] == PLAIN:
        return None
    is_mutual = spec["secured"] == MTLS
    # These lists are empty for a target, which chooses its own TLS parameters.
    choices: dict[str, Any] = {
        "groups": tuple(spec.get("groups", [NEGOTIATED["group"]])),
        "cipher_suites": tuple(spec["cipher_suites"]),
    }
    return zt.TLSConfig(
        certificate_chain_path=spec["chain"] if is_mutual else None,
        private_key_path=spec["key"] if is_mutual else None,
        trust=(spec["trust"] or "system",),
        require_alpn=spec["require_alpn"],
        **{name: values for name, values in choices.items() if values},
    )


def main() -> None:
    """Run the client of a job file, which has its `Handler` and the limit for its start-up."""
    reply = user_code.answering()
    handler, start_s_max = pickle.loads(Path(sys.argv[1]).read_bytes())
    _Process(handler, start_s_max, reply).run()


if __name__ == "__main__":
    main()
