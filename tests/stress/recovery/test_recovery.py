"""Service resumes after every outage of the table, for every client, habit and distance.

Forty rows run at once, which takes about five minutes and half a core.

The rows are the combinations of outage, client, calling habit and round trip in
`tests/support/recovery/rows.py`. Real nodes share one process, and a link in front of each delays,
holds back or loses its bytes. Silent connections end after 3 seconds instead of 15. From the start
of the outage, no hop may carry more than twice the payloads that the client was given, plus a
constant for dials. A row that misses a bound runs once more, among fewer others. `make test-slow`
runs a seeded sample.
"""

import random
import resource

import pytest

from tests.support.recovery.rows import ROWS
from tests.support.recovery.table import run_table

pytestmark = pytest.mark.stress


@pytest.mark.usefixtures("without_logging")
def test_service_resumes_in_every_row(checks):
    _, descriptors_max = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (descriptors_max, descriptors_max))
    rows = random.Random(0).sample(ROWS, len(ROWS))  # The costly rows must not run together.
    results = run_table(rows, at_once=40)
    missed = [result for result in results if not result.is_met]
    for result in missed:
        checks.note(str(result))
    checks.exactly(f"rows of {len(rows)} that missed the guarantee", len(missed), 0)
    for is_silent in (False, True):
        alike = [result for result in results if (result.row.outage == "silence") == is_silent]
        checks.note(f"slowest: {max(alike, key=lambda result: result.seconds)}")
    checks.note(f"largest traffic: {max(results, key=lambda result: result.traffic)}")
