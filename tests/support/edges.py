"""Helpers for the edge's tests: the example job broker, an edge in front of it, and a client."""

from __future__ import annotations

import importlib.util
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import trio

import ztransport as zt
from tests.support import roles
from tests.support.grpc_client import Client
from ztransport.edge import Access, Edge, Rule, open_edge, zeebe

EXAMPLE = Path(__file__).parents[2] / "examples/job_broker.py"
EVERYTHING = Access((Rule(callers=("*", "anonymous"), calls=("*", "*/*")),))

PROCESS = """<definitions xmlns="http://www.omg.org/spec/BPMN/20100524/MODEL"
 xmlns:zeebe="http://camunda.org/schema/zeebe/1.0"><process id="order">
 <serviceTask id="a"><extensionElements><zeebe:taskDefinition type="pay"/></extensionElements>
 </serviceTask></process></definitions>"""


def _example() -> Any:
    spec = importlib.util.spec_from_file_location("job_broker", EXAMPLE)
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


JobBroker = _example().JobBroker


class ZeebeClient(Client):
    """A grpcio client of Zeebe's gateway protocol."""

    def ask(self, name: str, request: Any = None, **choices: Any) -> bytes:
        message = request.SerializeToString() if request else b""
        return self.call(f"{zeebe.SERVICE}/{name}", message, **choices)

    def refused(self, name: str, request: Any = None, **choices: Any) -> tuple[Any, str]:
        message = request.SerializeToString() if request else b""
        return self.refusal(f"{zeebe.SERVICE}/{name}", message, **choices)

    def create(self, process: str = "order") -> None:
        self.ask("CreateProcessInstance", zeebe.CreateProcessInstanceRequest(bpmnProcessId=process))

    def polling(
        self, wait_ms: int, most: int = 1, job_type: str = "pay", caller: str = "nobody"
    ) -> Any:
        """Start an `ActivateJobs` long poll, and return the call."""
        request = zeebe.ActivateJobsRequest(
            type=job_type, timeout=60_000, maxJobsToActivate=most, requestTimeout=wait_ms
        )
        method = self.channel.unary_stream(f"/{zeebe.SERVICE}/ActivateJobs")
        return method(request.SerializeToString(), timeout=20, metadata=(("name", caller),))

    def streaming(self, job_type: str = "pay") -> Any:
        """Start a `StreamActivatedJobs` stream, and return the call."""
        request = zeebe.StreamActivatedJobsRequest(type=job_type, timeout=60_000)
        method = self.channel.unary_stream(f"/{zeebe.SERVICE}/StreamActivatedJobs")
        return method(request.SerializeToString(), timeout=20)


def jobs_of(poll: Any) -> list[Any]:
    """Read a long poll to its end, and return its jobs."""
    replies = [zeebe.ActivateJobsResponse.FromString(reply) for reply in poll]
    return [zeebe.ActivatedJob.FromString(job) for reply in replies for job in reply.jobs]


@asynccontextmanager
async def edge(*brokers: str, **settings: Any) -> AsyncIterator[tuple[Edge, ZeebeClient]]:
    """Yield a plaintext edge in front of these brokers, and a client of it."""
    chosen: dict[str, Any] = {"cluster": roles.CLUSTER, "node_id": "edge", "tls": None}
    chosen |= {"access": EVERYTHING, **settings}
    clients: list[ZeebeClient] = []
    try:
        async with open_edge(roles.LOOPBACK, brokers=brokers, **chosen) as opened:
            clients.append(ZeebeClient(opened.node.address))
            yield opened, clients[0]
    finally:
        for client in clients:
            client.channel.close()


@asynccontextmanager
async def cluster(**settings: Any) -> AsyncIterator[tuple[Any, Edge, ZeebeClient]]:
    """Yield the example job broker, an edge and a client, with a one-task process deployed."""
    async with roles.broker() as broker:
        jobs = JobBroker(broker.node)
        async with edge(broker.node.address, **settings) as (opened, client):
            request = zeebe.DeployResourceRequest()
            request.resources.add(name="order.bpmn", content=PROCESS.encode())
            jobs.DeployResource(_Deployment(request.SerializeToString()))
            yield jobs, opened, client


class _Deployment:
    def __init__(self, payload: bytes) -> None:
        self.payload = payload


async def in_thread(function: Any, *arguments: Any) -> Any:
    """Run a blocking client call in a thread, so that the edge's event loop keeps running."""
    return await trio.to_thread.run_sync(function, *arguments)


def failing(call: Iterator[bytes]) -> grpc.StatusCode:
    """Read a streaming call to its end, and return its status code."""
    try:
        for _ in call:
            pass
    except grpc.RpcError as error:
        code: grpc.StatusCode = error.code()
        return code
    return grpc.StatusCode.OK


__all__ = ["EVERYTHING", "ZeebeClient", "cluster", "edge", "failing", "in_thread", "jobs_of", "zt"]
