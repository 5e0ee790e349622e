"""Service resumes after every outage of the table, for every client, habit and distance.

Forty rows run at once, which takes about five minutes and half a core.

The rows are the combinations of outage, client, calling habit and round trip in
`tests/support/recovery/rows.py`. Real nodes share one process, and a link in front of each delays,
holds back or loses its bytes. Silent connections end after 3 seconds instead of 15. From the start
of the outage, no hop may carry more than twice the payloads that the client was given, plus a
constant for dials. A row that misses a bound runs once more, among fewer others. The small scale
has a seeded sample, and the rows that have failed before.
"""

import random

import pytest

from tests.support.recovery.rows import ROWS, Row
from tests.support.recovery.table import run_table

ALWAYS = [
    Row("publisher", "serial cancel", "broker", "restart", True, 0),
    Row("publisher", "steady cancel", "broker", "restart", True, 30),
    Row("group publisher", "steady cancel", "broker", "kill", True, 30),
    Row("publisher", "steady timeout", "gateway", "restart", True, 300),
    Row("publisher", "steady cancel", "broker", "kill", True, 300),
    Row("publisher", "steady impatient", "gateway", "kill", True, 300),
    Row("group publisher", "steady timeout", "gateway", "kill", True, 300),
    Row("group publisher", "steady cancel", "broker", "restart", True, 300),
    Row("subscriber", "polling", "gateway", "restart", False, 300),
    Row("group subscriber", "polling", "broker", "restart", True, 300),
]


@pytest.mark.usefixtures("many_descriptors", "without_logging")
def test_service_resumes_in_every_row(checks, scale):
    sample = list(dict.fromkeys([*ALWAYS, *random.Random(12).sample(ROWS, 38)]))
    shuffled = random.Random(0).sample(ROWS, len(ROWS))  # The costly rows must not run together.
    rows = scale(sample, shuffled)
    results = run_table(rows, at_once=scale(8, 40))
    missed = [result for result in results if not result.is_met]
    for result in missed:
        checks.note(str(result))
    checks.exactly(f"rows of {len(rows)} that missed the guarantee", len(missed), 0)
    for is_silent in (False, True):
        alike = [result for result in results if (result.row.outage == "silence") == is_silent]
        checks.note(f"slowest: {max(alike, key=lambda result: result.seconds)}")
    checks.note(f"largest traffic: {max(results, key=lambda result: result.traffic)}")
