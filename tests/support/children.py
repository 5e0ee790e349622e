"""Starts server processes that are killed when an exit stack closes."""

import multiprocessing

START_SECONDS = 60


def start(stack, serve, *arguments):
    """Run ``serve(pipe, …)`` in a new process. Return it, the pipe and its first message."""
    context = multiprocessing.get_context("spawn")
    pipe, other_end = context.Pipe()
    process = context.Process(target=serve, args=(other_end, *arguments), daemon=True)
    process.start()
    stack.enter_context(pipe)
    stack.callback(process.join)
    stack.callback(process.kill)
    assert pipe.poll(START_SECONDS), "the server does not start"
    return process, pipe, pipe.recv()
