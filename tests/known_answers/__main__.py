"""Runs tests/stress/test_known_answers.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("known_answers")
