"""Drives a broker's topics with random operations, and checks the promise after each.

`ledger` knows what was published and what each name still has to get. `scenario` has the
operations, and `replicas` those of processes that share a name.
"""
