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
from ztransport_bench.plan.handler import Handler
from ztransport_bench.plan.settings import TIMESTAMP_BYTES
from ztransport_bench.run import user_code

__all__ = ["main"]


def _write(function: Callable[[int], Any], request: dict[str, Any]) -> dict[str, int]:
    """Write the body for each message number, up to the load generator's memory limit."""
    count = total = 0
    end = time.monotonic() + request.get("seconds", math.inf)
    with Path(request["file"]).open("wb") as file:
        for number in range(*request["numbers"]):
            body = _checked(function(number))
            file.write(payloads.packed([body]))
            count, total = count + 1, total + len(body)
            if total >= payloads.BYTES_MAX or time.monotonic() > end:
                break
    return {"count": count, "bytes": total}


def _checked(made: object) -> bytes:
    if not isinstance(made, bytes | bytearray | memoryview):
        raise TypeError(f"it must return bytes, not {type(made).__name__}")
    if len(body := bytes(made)) > (most := payloads.SIZE_MAX - TIMESTAMP_BYTES):
        raise ValueError(f"a body must have at most {most:,} bytes, not {len(body):,}")
    return body


def main() -> None:
    """Serve requests from standard input until EOF."""
    reply = user_code.answering()
    maker: Handler = pickle.loads(Path(sys.argv[1]).read_bytes())
    try:
        function = maker.load()
        for request in map(json.loads, sys.stdin):
            written = _write(function, request)
            reply({**written, "code": request.get("hash") and user_code.digest()})
    except BenchError as error:
        reply({"error": str(error)})
    except (Exception, SystemExit) as error:
        reply({"error": f"{maker.title} failed: {user_code.described(error).rstrip()}"})


if __name__ == "__main__":
    main()
