"""No outage ends worse than it does in the recorded results, for any kind of call.

The simulation is deterministic, but any change of a rule also changes which calls meet, so a result
may exceed its record a little. After a deliberate change, record them again and read the diff::

    python -m tests.edge.test_outage_results > tests/edge/outage_results.csv
"""

import pytest

from tests.edge.test_outages import BEGIN, DOWN, END, HEALTHY, LONG_CALLS, TABLE, outage
from tests.support.outages import Situation, State
from ztransport.grpc import Status

pytestmark = pytest.mark.slow

STOPPING = State(is_down=True, is_stopping=True)
SECONDS_LONG = {"workers": 40, "call_seconds": 4, "timeout": 20}
REPEATED = {
    BEGIN + 6 * number + after: state
    for number in range(6)
    for after, state in [(0, DOWN), (2.5, State(loses_checks=True)), (3, HEALTHY)]
}
WARMING = State(is_serving=False, shed=0.5, status=Status.UNAVAILABLE)

SITUATIONS = {name: situation for name, (situation, _) in TABLE.items()} | {
    "raising": outage(status=Status.UNKNOWN),
    "without its data": outage(status=Status.NOT_FOUND),
    "warming": Situation({BEGIN: WARMING, END: HEALTHY}),
    "announced stop": Situation(
        {6.5: State(is_serving=False), 8.5: STOPPING, END: HEALTHY}, **SECONDS_LONG
    ),
    "unannounced stop": Situation({8.5: STOPPING, END: HEALTHY}, **SECONDS_LONG),
    "repeated outages": Situation(REPEATED, seconds=40),
    "full of others' calls": Situation({BEGIN: State(queue=0)}, workers=8, foreign=0.7),
    "full of slow calls": Situation({BEGIN: State(queue=0)}, **SECONDS_LONG),
    "frozen for patient callers": Situation({BEGIN: State(is_frozen=True)}, timeout=60),
    "raising in batches": outage(status=Status.UNKNOWN)._replace(batch=12),
    "long calls in batches": Situation({}, **LONG_CALLS, batch=6),
    "others' long calls": Situation({}, **LONG_CALLS, foreign=0.5),
    "very long calls": Situation({}, workers=1, call_seconds=90, timeout=400, seconds=3_000),
}
