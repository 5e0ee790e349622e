"""Turns a record's windows into figures with intervals."""
