"""The process that calls the user's payload function, between measurements.

Its argument is the file of the pickled function. Each input line requests the bodies for a range of
message numbers, which it writes to a file in the load generator's format.
"""

from __future__ import annotations

import json
import math
import pickle
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan import payloads
from ztransport_bench.plan.handler import TIMESTAMP_BYTES, Handler
from ztransport_bench.servers import user_code

__all__ = ["main"]


def _write(function: Callable[[int], Any], request: dict[str, Any]) -> dict[str, int]:
    """Write the body for each message number, up to the load generator's memory limit."""
    count = 0
    total_bytes = 0
    deadline = time.monotonic() + request.get("seconds", math.inf)
    with Path(request["file"]).open("wb") as file:
        for number in range(*request["numbers"]):
            body = _as_body(function(number))
            file.write(payloads.packed([body]))
            count += 1
            total_bytes += len(body)
            if total_bytes >= payloads.BYTES_MAX or time.monotonic() > deadline:
                break
    return {"count": count, "bytes": total_bytes}


def _as_body(result: object) -> bytes:
    """Convert what the payload function returned. Raises TypeError or ValueError if it is unfit."""
    if not isinstance(result, bytes | bytearray | memoryview):
        raise TypeError(f"it must return bytes, not {type(result).__name__}")
    body = bytes(result)
    size_max = payloads.SIZE_MAX - TIMESTAMP_BYTES
    if len(body) > size_max:
        raise ValueError(f"a body must have at most {size_max:,} bytes, not {len(body):,}")
    return body


def main() -> None:
    """Serve requests from standard input until EOF."""
    reply = user_code.answering()
    maker: Handler = pickle.loads(Path(sys.argv[1]).read_bytes())
    try:
        function = maker.load()
        for request in map(json.loads, sys.stdin):
            written = _write(function, request)
            code = user_code.digest() if request.get("hash") else None
            reply({**written, "code": code})
    except BenchError as error:
        reply({"error": str(error)})
    except (Exception, SystemExit) as error:
        reply({"error": f"{maker.title} failed: {user_code.described(error).rstrip()}"})


if __name__ == "__main__":
    main()
