"""Runs tests/stress/test_restart_storm.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("restart_storm", "clients")
