"""A test suite asserts the share of messages that its handler rejects. It judges no time."""

import subprocess
import sys
from pathlib import Path

Path("shop.py").write_text(
    """
import itertools
import ztransport as zt

numbers = itertools.count()

def accept(message):
    return b""

def reject_half(message):
    number = next(numbers) % 4
    if number == 1:
        raise zt.Rejected(404, "no such order")
    if number == 3:
        raise zt.Overloaded("try later")
    return b""
"""
)
Path("test_shop.py").write_text(
    """
import pytest
import shop

SHORT = dict(rate=500, connections=2, in_flight=4, variant="tls", blocks=2, seconds=0.3)

@pytest.mark.ztransport_benchmark(handler=shop.accept, **SHORT)
def test_nothing_is_rejected(ztransport_cost):
    assert ztransport_cost.rejected_share == 0

@pytest.mark.ztransport_benchmark(handler=shop.reject_half, **SHORT)
def test_rejected_and_shed_messages_both_count(ztransport_cost):
    assert ztransport_cost.rejected_share == pytest.approx(0.5, abs=0.1)
"""
)
words = [sys.executable, "-m", "pytest", "--benchmark", "--junit-xml=report.xml", "test_shop.py"]
done = subprocess.run(words, capture_output=True, text=True, timeout=220)
assert done.returncode == 0, done.stdout + done.stderr
report = Path("report.xml").read_text()
assert 'tests="2"' in report and 'skipped="0"' in report
