"""Counts what this process has allocated. Resident memory hides small leaks for hours."""

import asyncio
import ctypes
import gc
import math
import sys
from typing import NamedTuple

import trio

_FIELDS = "arena ordblks smblks hblks hblkhd usmblks fsmblks uordblks fordblks keepcost"
_mallinfo2 = getattr(ctypes.CDLL(None), "mallinfo2", None)

IS_MEASURABLE = _mallinfo2 is not None
"""Whether the C library is glibc 2.33 or later."""

ENVIRONMENT = {"GLIBC_TUNABLES": "glibc.malloc.tcache_count=0"}
"""Variables for a measured process, because glibc counts the chunks in its cache as used."""


class _MallocInfo(ctypes.Structure):
    _fields_ = [(name, ctypes.c_size_t) for name in _FIELDS.split()]


class Heap(NamedTuple):
    """Python's small objects, including those that `gc` cannot see, and the bytes of `malloc`."""

    blocks: int
    native_bytes: int

    @classmethod
    def now(cls):
        """Measure after a garbage collection."""
        gc.collect()
        (getattr(sys, "_clear_internal_caches", None) or sys._clear_type_cache)()
        _mallinfo2.restype = _MallocInfo
        native = _mallinfo2()
        return cls(sys.getallocatedblocks(), native.uordblks + native.hblkhd)


def drop_cancelled_timers():
    """Keep the event loops from collecting hundreds of cancelled timers before they free them."""
    asyncio.base_events._MIN_SCHEDULED_TIMER_HANDLES = 0
    asyncio.base_events._MIN_CANCELLED_TIMER_HANDLES_FRACTION = 0
    trio._core._run.DEADLINE_HEAP_MIN_PRUNE_THRESHOLD = -math.inf
