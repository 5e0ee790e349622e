"""The length-prefixed framing baseline on asyncio's default event loop."""

from comparisons.contenders.asyncio_protocol import ProtocolContender

CONTENDER = ProtocolContender()
