"""A model-based test of delivery: real nodes on loopback, used through the public API alone."""
