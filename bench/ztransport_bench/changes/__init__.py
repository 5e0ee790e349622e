"""Compares two runs, or the two sides of `--before`."""
