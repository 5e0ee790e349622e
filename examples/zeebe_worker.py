"""A pyzeebe worker that logs in with a password over TLS, starts a process and runs its job.

pip install pyzeebe
python examples/zeebe_worker.py 127.0.0.1:26500 pki/ca.pem ada:correct-horse
"""

import asyncio
import base64
import signal
import sys
import tempfile
from pathlib import Path

import grpc
from pyzeebe import ZeebeClient, ZeebeWorker, create_secure_channel

PROCESS = """<definitions xmlns="http://www.omg.org/spec/BPMN/20100524/MODEL"
 xmlns:zeebe="http://camunda.org/schema/zeebe/1.0" targetNamespace="example">
 <process id="welcome" isExecutable="true">
  <startEvent id="start"/>
  <sequenceFlow id="first" sourceRef="start" targetRef="greet"/>
  <serviceTask id="greet">
   <extensionElements><zeebe:taskDefinition type="greet"/></extensionElements>
  </serviceTask>
  <sequenceFlow id="last" sourceRef="greet" targetRef="end"/>
  <endEvent id="end"/>
 </process>
</definitions>"""


class Password(grpc.AuthMetadataPlugin):
    """Sends a name and a password with each call. gRPC allows that over TLS only."""

    def __init__(self, name_and_password):
        self.header = "Basic " + base64.b64encode(name_and_password.encode()).decode()

    def __call__(self, _context, callback):
        callback((("authorization", self.header),), None)


def open_channel(address, ca_path, name_and_password):
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(Path(ca_path).read_bytes()),
        grpc.metadata_call_credentials(Password(name_and_password)),
    )
    return create_secure_channel(address, channel_credentials=credentials)


async def main(address, ca_path, name_and_password):
    channel = open_channel(address, ca_path, name_and_password)
    # By default, pyzeebe closes its channel permanently after 10 failed calls.
    client = ZeebeClient(channel, max_connection_retries=-1)
    worker = ZeebeWorker(channel, max_connection_retries=-1)

    @worker.task(task_type="greet")
    async def greet(name: str) -> dict:
        print("hello", name, flush=True)
        return {"greeted": True}

    with tempfile.TemporaryDirectory() as folder:
        (file := Path(folder, "welcome.bpmn")).write_text(PROCESS)
        await client.deploy_resource(file)
    await client.run_process("welcome", {"name": "Ada"})
    stop = asyncio.Event()
    for number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(worker.work())
        await stop.wait()
        await worker.stop()  # It finishes the jobs that it has activated.
    print("stopped")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
