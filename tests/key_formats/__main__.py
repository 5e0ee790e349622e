"""Runs tests/stress/test_key_formats.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("key_formats")
