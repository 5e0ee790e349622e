"""Runs tests/stress/test_rolling_updates.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("rolling_updates")
