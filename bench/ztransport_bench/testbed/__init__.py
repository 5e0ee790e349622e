"""Starts, verifies and stops each variant's processes."""
