"""Runs the membership simulator's published experiments, and tabulates and plots them."""
