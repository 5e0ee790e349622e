"""Grammar for the texts of errors and logs."""


def counted(number: int, singular: str, plural: str = "") -> str:
    """Return a number with the words that agree with it. The default plural appends an s."""
    return f"{number} {singular if number == 1 else plural or singular + 's'}"
