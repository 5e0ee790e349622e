"""Inspects the machine that a benchmark runs on, and manages child processes there."""
