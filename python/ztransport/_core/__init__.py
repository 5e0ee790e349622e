"""Nodes, peers and streams: the async API over the engine, for every backend."""
