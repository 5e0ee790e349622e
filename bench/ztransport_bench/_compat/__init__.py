"""Deprecated modules, which `_moved` keeps importable under their released paths."""
