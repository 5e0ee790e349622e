"""Runs the user's code once before measuring, to fail early and to hash and time it."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from ztransport_bench.host.errors import BenchError, HandlerError, WrongProtocol
from ztransport_bench.host.logs import ServerLog
from ztransport_bench.host.processes import (
    LOOPBACK,
    Role,
    address,
    answers,
    needing_room,
    python_command,
    scratch_folder,
)
from ztransport_bench.plan.handler import TIMESTAMP_BYTES, Handler
from ztransport_bench.plan.payloads import Bodies
from ztransport_bench.plan.targets import GRPC
from ztransport_bench.plan.workloads import Workload
from ztransport_bench.proxies import Ports
from ztransport_bench.servers import node_server, refusals, start_up
from ztransport_bench.testbed import earlier_code, replica_watch
from ztransport_bench.testbed.bodies import Supply
from ztransport_bench.testbed.load_generator import CLUSTER
from ztransport_bench.testbed.stack import VARIANT_VARIABLE, grpc_command

__all__ = ["checked_bodies", "raise_failure", "shipped", "write_job"]

_Logs = Mapping[bool, ServerLog]
_Trial = Callable[[Handler], Handler]


def shipped(handler: Handler, folder: Path) -> Handler:
    """Copy a single-file module into `folder`, so that a host that lacks it can import it."""
    if handler.source is None:
        return handler
    place = folder / handler.option.lstrip("-")
    place.mkdir()
    (place / f"{handler.module}.py").write_bytes(handler.source)
    return replace(handler, paths=(*handler.paths, str(place)))


def write_job(work: Workload, folder: Path, samples: list[bytes]) -> Path:
    """Write the job file from which a server loads the workload's handler. Raises OSError."""
    assert work.handler is not None  # checked by the caller
    is_random = work.payload is None and work.bodies is None
    handler = shipped(work.handler, folder)
    file = folder / "job"
    if checkout := handler.checkout:
        checkout = replace(checkout, failure_file=str(node_server.failure_file(file)))
    job = node_server.Job(
        replace(handler, checkout=checkout, modules={}, inputs={}),
        tuple(samples),
        {key: value.encode() for key, value in work.metadata},
        publishes=work.pattern == "publish",
        skip=0 if is_random else TIMESTAMP_BYTES,
        method=work.method,
        is_cluster=work.is_cluster,
        start_s_max=start_up.limit_s(work.handler),
        is_paired=bool(work.before or handler.before),
        has_client=work.client is not None,
        has_followers=bool(work.followers),
    )
    file.write_bytes(pickle.dumps(job))
    return file


def raise_failure(handler: Handler, job: Path) -> None:
    """Raise HandlerError if the user's handler has raised in a server that loaded `job`."""
    file = node_server.failure_file(job)
    if file.exists():
        raise HandlerError(f"{handler.title} failed: {file.read_text(encoding='utf-8').rstrip()}")


def checked_bodies(work: Workload) -> tuple[Workload, list[bytes]]:
    """Return sample messages, and the workload with its payload function's size and hash."""
    if work.bodies is None:
        sample = os.urandom(work.payload_bytes) if work.payload is None else work.payload
        return work, [sample]
    function = work.bodies.function
    with scratch_folder("bodies") as folder, needing_room(folder):
        bodies = work.bodies if function is None else Bodies(function=shipped(function, folder))
        with closing(Supply(bodies, folder)) as supply:
            samples, code = supply.samples()
            size = supply.mean_bytes() if function else work.payload_bytes
    if function is not None:
        work = replace(
            work, payload_bytes=size, bodies=Bodies(function=replace(function, code=code))
        )
    return work, samples


def check_handler_once(work: Workload, samples: list[bytes], logs: _Logs) -> Workload:
    """Try the user's handler, and add its event loop, hash and timing to the workload.

    Raises BenchError if the handler fails, and keeps its standard error in `logs`.
    """
    assert work.handler is not None  # checked by the caller
    run_trial = partial(_run_trial, work, samples, logs)
    trial = partial(_try_and_correct_loop, run_trial)
    new = trial(work.handler)
    if work.before is None:
        return replace(work, handler=new)
    before = earlier_code.try_earlier_code(work.before, new, trial)
    # A mere import can give one side another event loop. The difference between the loops' costs
    # would then pass for the cost of the change, so a side that suits any loop follows the other.
    if before.handler.loop != new.loop:
        if before.handler.suits_any_loop:
            before = replace(before, handler=_move_to_loop(trial, before.handler, new.loop))
        elif new.suits_any_loop:
            new = _move_to_loop(trial, new, before.handler.loop)
    return replace(work, handler=new, before=before)


def _try_and_correct_loop(trial: _Trial, handler: Handler) -> Handler:
    """Try the code, and again under the other loop if it hid the errors of a wrong guess."""
    tried = trial(handler)
    if handler.loop or not tried.hides_loop_errors:
        return tried
    other_loop = "asyncio" if tried.loop == "trio" else "trio"
    return _move_to_loop(trial, replace(tried, may_need_other_loop=True), other_loop)


def _move_to_loop(trial: _Trial, handler: Handler, loop: str | None) -> Handler:
    """Return the code under another loop if it works there, and otherwise unchanged."""
    with suppress(BenchError):
        moved = trial(replace(handler, loop=loop))
        if not moved.hides_loop_errors:
            # The first trial saw which files the code reads before it changed any.
            return replace(moved, inputs={**moved.inputs, **handler.inputs})
    return handler


class _TrialBroker(NamedTuple):
    """A server of the trial, and its job file."""

    program: Role
    job: Path


def _run_trial(work: Workload, samples: list[bytes], logs: _Logs, handler: Handler) -> Handler:
    """Run the code in its own processes, and return the handler with the fields they report."""
    brokers: list[_TrialBroker] = []
    with scratch_folder("check") as folder, needing_room(folder):
        try:
            with ExitStack() as running:
                brokers = _start_brokers(replace(work, handler=handler), samples, folder, running)
                program, report = _await_report(brokers, start_up.wait_s(handler))
            if "error" in report and not report.get("is_wrong_protocol"):
                logs[bool(handler.before)].collect(program.errors)
        finally:
            for broker in reversed(brokers):  # A follower's failure is the cause of the first's.
                raise_failure(handler, broker.job)
    if report.get("is_wrong_protocol"):
        raise WrongProtocol(f"{handler.title}: {report['error']}")
    if "error" in report:
        raise BenchError(refusals.without(dict(work.metadata).values(), report["error"]))
    return replace(handler, **report)


def _start_brokers(
    work: Workload, samples: list[bytes], folder: Path, running: ExitStack
) -> list[_TrialBroker]:
    """Start all brokers together, since a start-up may wait for the others."""
    ports = Ports()
    numbers = range(1 + work.followers)
    reserved = [running.enter_context(ports.reserved(LOOPBACK)) for _ in numbers]
    addresses = [address(LOOPBACK, port) for port in reserved]
    brokers = []
    for number in numbers:
        broker_folder = folder / str(number)
        broker_folder.mkdir()
        broker = _start_broker(work, samples, broker_folder, number, addresses)
        brokers.append(broker)
        running.callback(broker.program.close)
    if work.followers:
        # Callbacks run in reverse order, so all brokers are excused before the first is closed.
        for broker in brokers:
            running.callback(node_server.excuse, broker.job, broker.program.pid)
    return brokers


def _start_broker(
    work: Workload, samples: list[bytes], folder: Path, number: int, addresses: list[str]
) -> _TrialBroker:
    """Start the trial's broker with this number."""
    assert work.handler is not None  # checked by the caller
    handler = work.handler
    job = write_job(work, folder, samples)
    if work.protocol == GRPC:
        command = [*grpc_command(work.server, job), "--check", "--plaintext"]
    else:
        command = python_command(node_server.__name__, str(job), "--check", "--cluster", CLUSTER)
        command += ["--listen", addresses[number], *replica_watch.node_options(number)]
    command = earlier_code.checkout_command(command, handler.checkout, folder)
    variables = {VARIANT_VARIABLE: "check-before" if handler.before else "check"}
    if work.brokers:
        peers = addresses[:number] + addresses[number + 1 :]
        variables |= replica_watch.broker_environment(number, peers)
    title = f"{handler.title} in broker {number}" if work.followers else handler.title
    return _TrialBroker(Role(title, command, folder / "check.log", variables=variables), job)


def _await_report(brokers: list[_TrialBroker], seconds_max: float) -> tuple[Role, dict[str, Any]]:
    """Return the first error with its process, or else the brokers' reports as one."""
    reports: list[dict[str, Any]] = []
    for program, report in answers([broker.program for broker in brokers], seconds_max):
        if "error" in report:
            return program, report
        reports.append(report)
        if len(reports) == len(brokers) - 1:
            node_server.ready_file(brokers[0].job).touch()
    # The first broker reports last, because it waits for the others. A follower names its event
    # loop only if it had to change it, so the earlier reports take precedence.
    combined: dict[str, Any] = {}
    for report in reversed(reports):
        combined |= report
    combined["start_s"] = max(report["start_s"] for report in reports)
    return program, combined
