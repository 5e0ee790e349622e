"""Describes a run before it is measured: workloads, variants and the options that choose them."""
