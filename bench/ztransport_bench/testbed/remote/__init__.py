"""Runs across machines, on the workers of a dask.distributed cluster."""
