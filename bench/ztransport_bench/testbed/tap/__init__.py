"""Captures and parses the TLS handshakes on a variant's wire."""
