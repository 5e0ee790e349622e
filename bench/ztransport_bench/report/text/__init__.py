"""Writes the sentences."""
