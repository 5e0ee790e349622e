"""aiofastnet's transports on uvloop with length framing and gathered writes."""

import aiofastnet
import uvloop

from ztransport_bench.comparisons.contenders.asyncio_protocol import ProtocolContender

CONTENDER = ProtocolContender(aiofastnet.loop_factory(uvloop.new_event_loop))
