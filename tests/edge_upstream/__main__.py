"""Runs tests/stress/test_edge_upstream.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("edge_upstream")
