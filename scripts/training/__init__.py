"""The load from which a profile-guided build learns which code is hot.

It mixes sizes, concurrencies and kinds of call as a service does, and repeats none of the published
comparisons. Code that it leaves out is compiled for size, so every path that carries messages
belongs here. Each kind of work runs a fixed number of times, so that a slow or busy machine gives
it the same weight.
"""
