"""Runs tests/stress/test_edge_sessions.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("edge_sessions")
