"""Runs tests/stress/test_scaling.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("scaling", "rounds")
