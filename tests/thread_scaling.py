"""Runs tests/stress/test_thread_scaling.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("thread_scaling", "rounds")
