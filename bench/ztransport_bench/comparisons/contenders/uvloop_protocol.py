"""uvloop with length framing."""

import uvloop

from ztransport_bench.comparisons.contenders.asyncio_protocol import ProtocolContender

CONTENDER = ProtocolContender(uvloop.new_event_loop)
