"""A session of zbctl. The edge's address and credentials come from the environment."""

import os
import re
import subprocess
import sys

STEP_SECONDS_MAX = 15
WORDS = {"NotFound": "NOT_FOUND", "AlreadyExists": "ALREADY_EXISTS", "key": "published"}


def step(name: str, pattern: str, *command: str) -> None:
    """Run a zbctl command, and print the pattern's match in its output, or its gRPC status."""
    tokens = os.environ["ZEEBE_CLIENT_CONFIG_PATH"]  # zbctl needs this as a flag.
    done = subprocess.run(
        ["./zbctl", *command, "--clientCache", tokens],
        capture_output=True,
        text=True,
        timeout=STEP_SECONDS_MAX,
    )
    output = done.stdout + done.stderr
    if found := re.search(pattern if done.returncode == 0 else r"code = (\w+)", output):
        print(f"{name}: {WORDS.get(found[1], found[1])}", flush=True)
    else:
        print(f"{name}: {output!r}", flush=True)


def main(process: str) -> None:
    instance = ["create", "instance", "--variables", '{"amount": 7}']
    message = ["publish", "message", "paid", "--correlationKey", "7", "--messageId", "zbctl"]
    worker = ["create", "worker", "pay", "--handler", "cat", "--maxJobsHandle", "1"]
    name, key = r'"bpmnProcessId": *"(\w+)"', r'"(key)": *"\d+"'
    step("topology", r"Gateway version: (\S+)", "status")
    step("deploy", name, "deploy", "resource", process)
    step("create", name, *instance, "order")
    step("unknown process", name, *instance, "unknown")
    step("publish", key, *message)
    step("publish again", key, *message)
    # After its last job, zbctl's worker exits only when its long poll ends, so keep polls short.
    step("polling worker", "Handler (completed) job", *worker, "--requestTimeout", "1s")


main(sys.argv[1])
