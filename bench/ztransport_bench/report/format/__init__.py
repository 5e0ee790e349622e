"""Formats numbers, names and tables."""
