"""Runs tests/stress/test_mixed_versions.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("mixed_versions", "old")
