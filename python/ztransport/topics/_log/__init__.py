"""The state of one partition, and the rules that change it.

Nothing here does I/O, reads a clock or draws a random number: callers pass such values in. Only
these classes write offsets and sizes, and each writes only its own.
"""
