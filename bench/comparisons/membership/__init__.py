"""Compares ztransport's cluster membership with the library kinship, on real processes."""
