"""asyncio's own loop with length framing."""

from ztransport_bench.comparisons.contenders.asyncio_protocol import ProtocolContender

CONTENDER = ProtocolContender()
