"""The programs that run the measured code."""
