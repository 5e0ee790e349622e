"""Runs scenarios again for each scheduler step and disturbance. See docs/internals/testing.md."""
