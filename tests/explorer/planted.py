"""Scenarios with a planted fault each. As a program, it prints what the explorer reports."""

import json
import logging
import os
from contextlib import closing

import ztransport as zt
from tests.explorer import calls
from tests.explorer.ledger import Tolerance
from tests.explorer.schedule import Schedule
from tests.explorer.worker import Worker

KEPT = []


async def repeated(run):
    key = run.ledger.entry("request").key
    for _ in range(2):
        with run.ledger.working(None, key):
            pass


async def wrongly_safe(run):
    with run.ledger.calling(run.ledger.entry("request")) as entry:  # noqa: SIM117
        with run.ledger.working(None, entry.key):
            raise zt.ShuttingDown("too late")


async def overtaken(run):
    for entry in reversed([run.ledger.entry("message", "flow") for _ in range(2)]):
        with run.ledger.working(None, entry.key):
            pass


async def vanished(run):
    run.ledger.tolerance = Tolerance.ANY
    run.ledger.entry("message").is_sent = True


async def undrained(run):
    server = await run.node("server", calls.serve)
    with run.ledger.working(server.node, run.ledger.entry("request").key):
        await server.drain(1)


async def hanging(run):
    await run.race({"call": run.backend.Event().wait})


async def task(run):
    run.backend.spawn(run.backend.Event().wait, lambda: None)


async def stream(run):
    server = await run.node("server", calls.serve)
    peer = await server.node.connect(server.address)
    KEPT.append(await peer.open_stream(calls.ECHO, metadata={"key": run.ledger.entry("s").key}))
    await run.race({})


async def descriptor(run):
    os.pipe()


async def logged(run):
    logging.getLogger("ztransport").error("planted")


async def crashed(run):
    os._exit(3)


PLANTED = {
    repeated: "a request runs twice",
    wrongly_safe: "a request has begun, but failed with ShuttingDown as safe to retry",
    overtaken: "a message overtakes an earlier one",
    vanished: "one-way messages are lost and not counted",
    undrained: "a handler outlives a true drain",
    hanging: "call hangs",
    task: "is left",
    stream: "a stream, request or buffer stays in use",
    descriptor: "the descriptor pipe:",
    logged: "an error is logged: planted",
    crashed: "the process ends with status 3",
}

if __name__ == "__main__":
    scenarios = {each.__name__: each for each in PLANTED}
    with closing(Worker(scenarios, patience=0.5)) as worker:
        found = {name: worker.execute(Schedule(name, "trio", "default", 0)) for name in scenarios}
    print(json.dumps({name: outcome.faults for name, outcome in found.items()}))
