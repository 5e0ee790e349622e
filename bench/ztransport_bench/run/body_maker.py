"""The process that calls the user's payload function, between measurements.

Its argument is the file of the pickled function. Each input line requests the bodies for a range of
message numbers, which it writes to a file in the load generator's format.
"""

from __future__ import annotations

import json
import pickle
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from ztransport_bench.host.errors import BenchError
from ztransport_bench.plan import payloads
from ztransport_bench.plan.handler import Handler
from ztransport_bench.plan.settings import TIMESTAMP_BYTES
from ztransport_bench.run import user_code

__all__ = ["main"]


def _bodies(function: Callable[[int], Any], numbers: range) -> Iterator[bytes]:
    """Yield the body for each message number, up to the load generator's memory limit."""
    total, most = 0, payloads.SIZE_MAX - TIMESTAMP_BYTES
    for number in numbers:
        made = function(number)
        if not isinstance(made, bytes | bytearray | memoryview):
            raise TypeError(f"it must return bytes, not {type(made).__name__}")
        if len(body := bytes(made)) > most:
            raise ValueError(f"a body must have at most {most:,} bytes, not {len(body):,}")
        yield body
        if (total := total + len(body)) >= payloads.BYTES_MAX:
            return


def main() -> None:
    """Serve requests from standard input until EOF."""
    reply = user_code.answering()
    maker: Handler = pickle.loads(Path(sys.argv[1]).read_bytes())
    try:
        function = maker.load()
        for request in map(json.loads, sys.stdin):
            bodies = list(_bodies(function, range(*request["numbers"])))
            Path(request["file"]).write_bytes(payloads.packed(bodies))
            reply({"count": len(bodies), "code": request["hash"] and user_code.digest()})
    except BenchError as error:
        reply({"error": str(error)})
    except (Exception, SystemExit) as error:
        reply({"error": f"{maker.title} failed: {user_code.described(error).rstrip()}"})


if __name__ == "__main__":
    main()
