"""The released build and this one, talking to each other under back-pressure."""
