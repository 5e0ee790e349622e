"""What the programs of this folder must write differently for the two builds."""

import os

from ztransport.topics import Topics


def topics(directory, **settings):
    """Return a broker's topics: in memory in the last release, and otherwise in a directory."""
    if os.environ["BUILD"] == "old":
        return Topics(**settings)
    return Topics(directory, **settings)
