"""A node's TLS: its settings, whom it admits, and the reloading of its files."""
