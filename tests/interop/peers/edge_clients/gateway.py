# ruff: noqa: ARG002, N802
"""A stand-in for Zeebe's gateway: a grpcio server generated from gateway.proto.

    PYTHONPATH=GENERATED python gateway.py HOST:PORT CALLS_FILE

It runs the service tasks of a process one after the other. Each call appends a line to CALLS_FILE.
"""

import asyncio
import itertools
import os
import signal
import sys
from collections import defaultdict
from contextlib import suppress
from xml.etree import ElementTree

import gateway_pb2 as pb
import gateway_pb2_grpc
import grpc

TENANT = "<default>"


class Gateway(gateway_pb2_grpc.GatewayServicer):
    def __init__(self, calls_file):
        self.calls = os.open(calls_file, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self.keys = itertools.count((1 << 51) + 1)
        self.processes, self.active, self.messages = {}, {}, set()
        self.waiting = defaultdict(asyncio.Queue)

    def note(self, name, key=0):
        os.write(self.calls, f"{name} {key}\n".encode())

    async def Topology(self, request, context):
        self.note("Topology")
        broker = pb.BrokerInfo(host="localhost", port=26501, version="8.5.0")
        broker.partitions.add(partitionId=1)
        counts = {"clusterSize": 1, "partitionsCount": 1, "replicationFactor": 1}
        return pb.TopologyResponse(brokers=[broker], gatewayVersion="8.5.0", **counts)

    async def DeployResource(self, request, context):
        self.note("DeployResource")
        response = pb.DeployResourceResponse(key=next(self.keys), tenantId=TENANT)
        for resource in request.resources:
            process = ElementTree.fromstring(resource.content).find("{*}process")
            tasks = process.findall(".//{*}taskDefinition")
            self.processes[process.get("id")] = [task.get("type") for task in tasks]
            deployed = response.deployments.add().process
            deployed.bpmnProcessId, deployed.version = process.get("id"), 1
            deployed.processDefinitionKey, deployed.resourceName = next(self.keys), resource.name
        return response

    async def CreateProcessInstance(self, request, context):
        name, key = request.bpmnProcessId, request.processDefinitionKey
        self.note("CreateProcessInstance", key)
        if name:
            if name not in self.processes:
                await context.abort(grpc.StatusCode.NOT_FOUND, f"no process {name!r}")
            self.offer(name, self.processes[name], request.variables or "{}")
        return pb.CreateProcessInstanceResponse(
            bpmnProcessId=name, processDefinitionKey=key, processInstanceKey=next(self.keys)
        )

    def offer(self, process, tasks, variables):
        if tasks:
            job = pb.ActivatedJob(key=next(self.keys), type=tasks[0], bpmnProcessId=process)
            job.variables, job.customHeaders, job.retries, job.tenantId = variables, "{}", 3, TENANT
            self.waiting[job.type].put_nowait((job, tasks))

    async def activate(self, job_type):
        job, _ = found = await self.waiting[job_type].get()
        self.active[job.key] = found
        self.note("activated", job.key)
        return job

    async def ActivateJobs(self, request, context):
        self.note("ActivateJobs")
        with suppress(TimeoutError):
            async with asyncio.timeout(request.requestTimeout / 1000 or 10):
                job = await self.activate(request.type)
            yield pb.ActivateJobsResponse(jobs=[job])

    async def StreamActivatedJobs(self, request, context):
        self.note("StreamActivatedJobs")
        await context.send_initial_metadata(())
        while True:
            yield await self.activate(request.type)

    async def end(self, name, key, context):
        self.note(name, key)
        if key not in self.active:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"no job {key}")
        return self.active.pop(key)

    async def CompleteJob(self, request, context):
        job, tasks = await self.end("CompleteJob", request.jobKey, context)
        self.offer(job.bpmnProcessId, tasks[1:], job.variables)
        return pb.CompleteJobResponse()

    async def FailJob(self, request, context):
        job, tasks = await self.end("FailJob", request.jobKey, context)
        self.offer(job.bpmnProcessId, tasks, job.variables)
        return pb.FailJobResponse()

    async def PublishMessage(self, request, context):
        self.note("PublishMessage")
        if request.messageId in self.messages:
            await context.abort(grpc.StatusCode.ALREADY_EXISTS, "it was published before")
        self.messages.add(request.messageId)
        return pb.PublishMessageResponse(key=next(self.keys), tenantId=TENANT)


async def main(address, calls_file):
    server, stopping = grpc.aio.server(), asyncio.Event()
    gateway_pb2_grpc.add_GatewayServicer_to_server(Gateway(calls_file), server)
    port = server.add_insecure_port(address)
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    await server.start()
    print(f"127.0.0.1:{port}", flush=True)
    await stopping.wait()
    await server.stop(1)


asyncio.run(main(*sys.argv[1:]))
