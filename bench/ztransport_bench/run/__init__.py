"""Measuring: start the processes, drive the load and record each window."""
