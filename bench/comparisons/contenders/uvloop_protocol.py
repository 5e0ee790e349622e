"""uvloop with length framing."""

import uvloop

from comparisons.contenders.asyncio_protocol import ProtocolContender

CONTENDER = ProtocolContender(uvloop.new_event_loop)
