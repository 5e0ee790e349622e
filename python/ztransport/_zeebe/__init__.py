"""Reads Zeebe's configuration."""
