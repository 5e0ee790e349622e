"""Measurements of groups and parts: ``make replicas``."""
