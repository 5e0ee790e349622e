"""The rows of the table: which client, with which habit, meets which outage at which distance."""

import itertools
import zlib
from typing import NamedTuple

import ztransport as zt

LIMITS = zt.Limits(liveness_timeout_ms=3_000, ping_interval_ms=1_000)
"""Redials keep their default backoff, from which the guarantee's time is derived."""

OUTAGES = ("restart", "kill", "freeze", "silence")

GAPS = {0: 0.1, 30: 0.02, 300: 0.1}
"""By round trip in milliseconds, the seconds between a steady publisher's calls."""

_CALLING = ("serial timeout", "serial cancel", "steady timeout", "steady cancel")
_PUBLISHING = (*_CALLING, "steady impatient")
_READING = ("patient", "polling")

CLIENTS = {
    "publisher": (("server", "gateway", "broker"), _PUBLISHING),
    "group publisher": (("gateway", "broker"), _PUBLISHING),
    "subscriber": (("server", "gateway", "broker"), _READING),
    "group subscriber": (("gateway", "broker"), _READING),
    "topic subscriber": (("gateway", "broker"), ("polling",)),
    "peer": (("server",), _PUBLISHING),
    "group": (("server",), _PUBLISHING),
    "grpc": (("server",), _PUBLISHING),
    "edge": (("server",), _CALLING),
    "sync": (("server",), ("serial timeout",)),
}
"""Each client's targets and habits. A ``server`` is a broker that is called without a gateway.

A serial client makes one call at a time, and a steady one starts a task for each. Calls end by
their ``timeout``, or by the loop's cancellation. An impatient client also makes calls that it
cancels within a round trip, and a polling subscriber makes only such reads.
"""


class Row(NamedTuple):
    client: str
    habit: str
    target: str
    outage: str
    is_long: bool
    """Whether the outage is longer than the client's timeout."""
    round_trip_ms: int

    def __str__(self):
        outage = f"{'long' if self.is_long else 'short'} {self.outage} of the {self.target}"
        return f"{self.client} ({self.habit}, {self.loop}), {outage}, {self.round_trip_ms} ms"

    @property
    def loop(self):
        if self.client == "sync":
            return "thread"
        return ("trio", "asyncio")[zlib.adler32(repr(tuple(self)).encode()) % 7 % 2]

    @property
    def timeout(self):
        return 1.0 if self.is_long else 10.0

    @property
    def outage_seconds(self):
        return 2.5 if self.is_long else 0.5

    @property
    def bound(self):
        """The seconds within which the guarantee has service resume."""
        noticing = LIMITS.liveness_timeout_ms / 1_000 if self.outage == "silence" else 0
        return 5 + noticing + 10 * self.round_trip_ms / 1_000

    @property
    def may_fail_calls(self):
        """Whether a call may time out or be refused. An edge holds none for its upstream."""
        return self.is_long or self.outage == "silence" or self.client == "edge"


ROWS = [
    Row(client, *rest)
    for client, (targets, habits) in CLIENTS.items()
    for rest in itertools.product(habits, targets, OUTAGES, (False, True), GAPS)
]
