"""What `--brokers` adds to a run: verifying the hop between brokers, and watching them."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass

from ztransport_bench.host.cpu import Spent
from ztransport_bench.host.errors import BenchError, HandlerError
from ztransport_bench.host.placement import FOLLOWERS
from ztransport_bench.plan.variants import Hop, Variant
from ztransport_bench.testbed.agent import Agent
from ztransport_bench.testbed.load_generator import Asked, Result
from ztransport_bench.testbed.replica_watch import NODE_ID_PREFIX, PEERS_VARIABLE

DIAL_S_MAX = 10.0
"""How long the user's brokers may take to dial each other, as for an election."""
POLL_S = 0.05
NO_TRAFFIC = (
    f"no broker has dialled another after {DIAL_S_MAX:.0f} s of messages: dial the addresses in "
    f"{PEERS_VARIABLE} from the node that the servicer is given, or leave out --brokers"
)

Captured = list[tuple[Hop, dict[str, object]]]


@dataclass(slots=True)
class Followers:
    """The followers of all variants, on the host of `agent`."""

    agent: Agent

    def captured(self, variant: Variant, marker: bytes) -> Captured:
        """List the hops between a tapped variant's brokers, with what their captures show."""
        brokers = variant.brokers("gateway")
        hops: Captured = []
        for number, facts in self.agent.tapped_between_brokers(variant, marker).items():
            listener = brokers[number].entry
            hops.append((Hop("broker", listener.role.title, listener.listens), facts))
        return hops

    def captured_of_user(self, variant: Variant, send: Callable[[], object]) -> Captured:
        """Like `captured`, after `send` has made the user's brokers connect.

        They may transform the payload, so the capture looks for a node id. Raises BenchError if a
        broker bypasses the mesh, and HandlerError if no variant could be measured.
        """
        deadline = time.monotonic() + DIAL_S_MAX
        while time.monotonic() < deadline:
            send()
            self.agent.raise_handler_failure()
            has_direct_links = self.agent.check_links(variant)
            hops = self.captured(variant, NODE_ID_PREFIX.encode())
            if hops or has_direct_links:
                return hops
            time.sleep(POLL_S)
        raise HandlerError(NO_TRAFFIC)

    def check_links(self, variant: Variant) -> None:
        """Look for a bypass that the brokers opened after their capture. Raises HandlerError."""
        try:
            self.agent.check_links(variant)
        except HandlerError:
            raise
        except BenchError as error:
            raise HandlerError(f"{error}, or give --without {variant.name}") from None

    def described(
        self, spec: Asked, result: Result, spent: Spent, between: Spent | None, *, is_whole: bool
    ) -> dict[str, object]:
        """Return the `followers` of a window's record.

        After a sustained load, this takes a while: it watches which brokers are still working.
        """
        messages = max(1, result["completed"])
        facts: dict[str, object] = {
            "cpu_us": [round(seconds * 1e6 / messages, 4) for seconds in spent.followers_s],
            "is_whole": is_whole,
        }
        if between:
            facts["between_cpu_s"] = [round(seconds, 6) for seconds in between.followers_s]
        if spec.is_sustained and spec.work.handler:
            facts["still_working"] = self.agent.working_brokers(spec.variant)
        return facts


def add_followers_time(result: Result, after: Spent) -> Result:
    """Add the followers' work after the last reply to a closed loop's time.

    Otherwise each window would gain the throughput of the copies that a slow follower had put off.
    """
    seconds_by_core = defaultdict[int, float](float)
    for role, seconds in zip(FOLLOWERS, after.followers_s, strict=False):
        seconds_by_core[after.cores[role]] += seconds
    # The cores work in parallel, so the busiest one decides when the followers have caught up.
    catch_up_s = max(seconds_by_core.values(), default=0.0)
    return {**result, "seconds": result["seconds"] + catch_up_s}
