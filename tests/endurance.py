"""Runs tests/stress/test_endurance.py, by default for 30 minutes."""

import sys

from tests.support import stress

if __name__ == "__main__":
    stress.main("endurance", "minutes", "rate", arguments=["--minutes=30", *sys.argv[1:]])
