"""Converts a caller's value to text."""


def plain_text(value: object) -> str:
    """Return the characters of any string as a plain `str`, and `str(value)` for other types.

    For a member of `class Name(str, Enum)`, `str()` and f-strings return `Name.FEES` instead.
    """
    return str.__str__(value) if isinstance(value, str) else str(value)
