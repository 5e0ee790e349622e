"""A class that must keep this module's name, which every pickled `TLSConfig` holds."""


class Unstated(str):
    """A default string that `isinstance` can tell from an equal one that the user has passed."""

    __slots__ = ()
