"""A session of pyzeebe. The edge's address and credentials come from the environment."""

import asyncio
import sys
from collections.abc import Awaitable

from pyzeebe import ZeebeClient, ZeebeWorker, create_oauth2_client_credentials_channel
from pyzeebe.errors import MessageAlreadyExistsError, ProcessDefinitionNotFoundError

STEP_SECONDS_MAX = 15


async def step(name: str, call: Awaitable[object]) -> None:
    """Run one step, and print its result or error."""
    try:
        result = await asyncio.wait_for(call, STEP_SECONDS_MAX)
    except ProcessDefinitionNotFoundError:
        result = "NOT_FOUND"
    except MessageAlreadyExistsError:
        result = "ALREADY_EXISTS"
    except Exception as error:
        result = repr(error)
    print(f"{name}: {result}", flush=True)


async def work(job_type: str, stream: bool) -> str:
    """Let a worker complete one job."""
    worker = ZeebeWorker(create_oauth2_client_credentials_channel(), stream_enabled=stream)
    taken = asyncio.Event()

    # With max_running_jobs=0 the worker does not poll, but still receives streamed jobs.
    @worker.task(job_type, max_running_jobs=0 if stream else 1)
    async def handle(amount: int) -> dict[str, int]:
        taken.set()
        return {job_type: amount}

    working = asyncio.create_task(worker.work())
    await taken.wait()
    await worker.stop()
    await working
    return "completed"


async def main(process: str) -> None:
    client = ZeebeClient(create_oauth2_client_credentials_channel())

    async def topology() -> object:
        return (await client.topology()).gateway_version

    async def health() -> object:
        return {1: "SERVING"}[(await client.healthcheck()).status]

    async def deploy() -> object:
        return (await client.deploy_resource(process)).deployments[0].bpmn_process_id

    async def create(name: str) -> object:
        return (await client.run_process(name, {"amount": 7})).bpmn_process_id

    async def publish() -> object:
        await client.publish_message("paid", "7", message_id="pyzeebe")
        return "published"

    polling = asyncio.create_task(work("pay", stream=False))
    streaming = asyncio.create_task(work("pack", stream=True))
    await step("topology", topology())
    await step("health", health())
    await step("deploy", deploy())
    await step("create", create("order"))
    await step("unknown process", create("unknown"))
    await step("publish", publish())
    await step("publish again", publish())
    await step("polling worker", polling)
    await step("job stream", streaming)


asyncio.run(main(sys.argv[1]))
