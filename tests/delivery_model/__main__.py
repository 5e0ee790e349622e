"""Runs tests/stress/test_delivery_model.py."""

from tests.support import stress

if __name__ == "__main__":
    stress.main("delivery_model", "minutes", "seed")
