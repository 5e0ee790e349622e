"""The length-prefixed framing baseline on asyncio's default event loop."""

from ztransport_bench.comparisons.contenders.asyncio_protocol import ProtocolContender

CONTENDER = ProtocolContender()
