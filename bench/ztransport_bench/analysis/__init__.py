"""Stores benchmark results, and computes statistics from them."""
