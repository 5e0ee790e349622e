"""The table of outages after which service must resume."""
