"""What a run measures: workloads, variants and the options that choose them."""
