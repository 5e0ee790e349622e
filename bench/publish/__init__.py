"""Writes the records' figures into the manual."""
