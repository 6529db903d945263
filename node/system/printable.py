"""Makes untrusted text safe to write to a terminal or a log."""


def printable(text: str) -> str:
    """Return the text with its control characters escaped."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() else char.encode("unicode_escape").decode() for char in text
    )
