"""Imitates a reader of the log that has stopped."""

import os
from contextlib import suppress


def fill(descriptor):
    """Fills a pipe with line breaks, and leaves it in non-blocking mode."""
    os.set_blocking(descriptor, False)
    with suppress(BlockingIOError):
        while True:
            os.write(descriptor, b"\n" * 4096)
