"""Builds the tables."""
