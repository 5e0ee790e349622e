"""No operation leaves Python objects or native memory behind, however it ends.

A small leak disappears in resident memory for hours, and `gc` sees neither integers nor strings. So
leak tests count `sys.getallocatedblocks` and the bytes in use by glibc's `malloc`.

This test repeats each operation with each way to end, over the three protocols, a gateway and an
edge. Add a new operation to `tests/support/operations.py`, and to the table in
`tests/support/leaks.py`.
"""

import os
import subprocess
import sys

import pytest

from tests.support import heap
from tests.support.leaks import TABLE
from tests.support.tiers import parts
from tests.support.tree import ROOT


@pytest.mark.skipif(not heap.IS_MEASURABLE, reason="needs glibc's mallinfo2")
@pytest.mark.sample("asyncio:zeebe")
@pytest.mark.parametrize("row", parts(map(":".join, TABLE)))
def test_memory_does_not_grow_with_the_count_of_any_operation(row):
    command = [sys.executable, "-m", "tests.support.leaks", *row.split(":")]
    leaks = subprocess.check_output(command, cwd=ROOT, env=os.environ | heap.ENVIRONMENT, text=True)
    assert not leaks, leaks
