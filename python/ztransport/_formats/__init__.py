"""Readers of settings: files, bounded in size and depth, addresses and quantities."""
