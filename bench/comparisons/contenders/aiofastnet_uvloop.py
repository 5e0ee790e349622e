"""aiofastnet's transports on uvloop with length framing and gathered writes."""

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

import aiofastnet
import uvloop

from comparisons.contenders.asyncio_protocol import ProtocolContender

Result = TypeVar("Result")

_LOOP_FACTORY = aiofastnet.loop_factory(uvloop.new_event_loop)
CONTENDER = ProtocolContender(_LOOP_FACTORY)


def run(main: Coroutine[Any, Any, Result]) -> Result:
    """Run `main` on uvloop with aiofastnet's transports, whose TLS is faster than uvloop's own."""
    with asyncio.Runner(loop_factory=_LOOP_FACTORY) as runner:
        return runner.run(main)
