"""Runs released builds and the current one against each other, under back-pressure."""
