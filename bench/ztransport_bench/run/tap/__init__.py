"""Relays that check what really crosses the wire."""
