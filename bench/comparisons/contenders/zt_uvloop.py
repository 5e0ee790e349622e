"""ztransport under uvloop."""

import uvloop

from comparisons.contenders.zt_asyncio import AsyncioFace
from comparisons.contenders.zt_face import FaceContender

CONTENDER = FaceContender(AsyncioFace(uvloop.new_event_loop))
