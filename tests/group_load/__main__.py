"""Runs tests/stress/test_group_load.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("group_load", "contenders")
