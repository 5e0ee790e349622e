"""Decides which variant to use, and whether a check passes."""
