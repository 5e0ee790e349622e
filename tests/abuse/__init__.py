"""Quick tests with hostile and broken peers, and the raw clients that play them.

The attacks that need real time are in tests/stress/abuse.
"""
