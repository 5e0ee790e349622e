"""Compares ztransport's membership with kinship's, on real processes in the same run."""
