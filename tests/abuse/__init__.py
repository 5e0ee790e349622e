"""Attacks on a real server by hostile and broken peers, and the raw clients that make them.

The `test_*` files here are quick and run with `make test`. The attacks that need real time run from
`tests/stress/test_abuse.py`, with the server on core 0 and the attackers on core 1.
"""
