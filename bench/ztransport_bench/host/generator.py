"""Locates the load generator, and documents its JSON protocol.

The generator is `ztransport-load generate`, which is installed with this package. It reads one JSON
object per line, each describing a measurement window, and exits at EOF. The keys are:

- ``address``, ``cluster``, ``secured`` (``plain``, ``tls`` or ``mtls``), ``require_alpn``, the PEM
  files ``chain``, ``key`` and ``trust``, ``server_name``, ``cipher_suites``, ``groups``: the
  connection. The default is one suite and one group; without ``trust``, the system's CAs.
- ``protocol``: ``zt/1``, or ``grpc`` for unary calls of the method ``subject``; ``redials``, to
  replace a connection that the server retires or that is lost.
- ``protocol`` ``http`` is HTTP/1.1, with a ``subject`` such as ``GET /items`` and ``metadata`` as
  headers. It has ``connections`` clients, each with a pool of up to ``window`` sockets that it
  dials on demand. A warm-up begins with a burst that fills the pools. The clients close one socket
  for every ``requests_per_connection``. Without ``cipher_suites`` and ``groups``, it also offers
  TLS 1.2. 2xx and 304 succeed; 3xx, 4xx and 503 are rejections, and other statuses fail. A reply's
  head may have 64 KiB, and its body 256 MiB.
- ``pattern``: ``request`` calls ``subject`` and expects its payload back; ``connect`` does so once
  on each of many new connections; ``publish`` sends to the topic ``subject`` of a broker, from
  ``publishers`` connections to ``subscribers`` ones, and counts deliveries.
- ``payload_bytes`` of random bytes or of ``payload_file``, or ``bodies_file`` with a body for each
  message (see `payloads.packed`): each is sent once, or in a cycle from ``bodies_repeat_from``;
  ``metadata``, pairs of key and value; ``any_reply``, if a reply may have another length or be a
  rejection.
- ``connections``; ``warm_up_s`` and ``seconds``; ``keep``, a name under which the connections stay
  open for later windows, which warm up for ``kept_warm_up_s``; ``gated``, to wait for a line of
  input after ``begin`` and after ``end``.
- ``load``: ``{"mode": "closed"}`` keeps ``window`` operations in flight on each connection, and
  ends after ``calls_max``. ``{"mode": "open", "rate": …, "arrivals": "constant" or "poisson",
  "seed": …}`` schedules every send before the window begins. ``in_flight_max`` and the receiver's
  credit limit the operations in flight; a send that they delay keeps its scheduled time, and counts
  in ``in_flight_capped``.
- ``probe_after_s``: if operations are in flight this long after the end, three more start. The
  result's ``silent_s`` is the time from then until any operation completed.

The generator prints ``{"event": "begin"}`` when the window opens, ``{"event": "end"}`` when all its
operations have ended, and then ``{"event": "result", …}`` with these keys:

- ``sent``, ``completed``, ``rejected`` (a subset of completed), and payload ``bytes`` in both
  directions.
- ``errors`` by exception name, ``statuses`` other than success by name, such as ``NOT_FOUND`` or
  ``HTTP 404``, and ``first_error`` with its name and text. Without errors, that is HTTP's first
  rejection. Further error names are ``WrongReply``, ``Unsent`` (still held back two seconds after
  the end) and ``Unanswered`` (pending seven seconds after the last send; the request timeout is
  five). Without ``redials``, the warm-up's errors count too, except overload and statuses.
- ``seconds`` from begin to end, ``in_flight_capped``, ``in_flight_mean`` (by Little's law), and the
  ``negotiated`` TLS parameters.
- For HTTP, the connections that were ``opened``, those of them that were ``reopened`` after the
  server had ended one, and the requests that were ``repeated`` because of such an end.
- ``histograms`` of nanoseconds, in base64 for `histograms.Histogram`: ``response`` from the
  scheduled send to completion, ``service`` from the actual send, and ``send_delay`` for the
  generator's own lateness.
- ``per_second``, for an open loop of over a second: the ``count``, ``p50_us``, ``p99_us`` and
  ``slowest_us`` of the completed operations that were due in each second.

If it cannot run a window, it prints ``{"event": "refused", "error": …}`` and reads the next.
"""

from __future__ import annotations

import json
import shutil
import subprocess
import sysconfig
from functools import cache
from pathlib import Path

__all__ = ["about", "program"]

NAME = "ztransport-load"


def program() -> str:
    """Return the load generator's path. Raises FileNotFoundError with the remedy."""
    local = Path(sysconfig.get_path("scripts")) / NAME
    path = str(local) if local.is_file() else shutil.which(NAME)
    if path is None:
        raise FileNotFoundError(
            f"the load generator {NAME} is not in {local.parent}: install ztransport-bench again, "
            "or run `make build` in a checkout"
        )
    return path


@cache
def about() -> dict[str, str]:
    """Return the load generator's build `profile` and its `idle` strategy."""
    process = subprocess.run([program(), "about"], capture_output=True, check=True)
    facts: dict[str, str] = json.loads(process.stdout)
    return facts
