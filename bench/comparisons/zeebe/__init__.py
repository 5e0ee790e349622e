"""Compares a real Zeebe's messaging with ztransport, in one run on one machine."""
