"""Questions a booking date that is probably a typing error."""

import sys
from collections.abc import Iterable

from bitnexus.cluster.bookkeeping.far_dates import far_date_text
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import confirm, print_note


def question_dates(days: Iterable[str | None]) -> None:
    """Ask about the first far date on a terminal. A script gets a note. Raises CommandError."""
    if (text := next(filter(None, map(far_date_text, days)), None)) is None:
        return
    if not (sys.stdin and sys.stdin.isatty() and sys.stderr.isatty()):
        print_note(text)
        return
    if not confirm(f"{text[0].upper()}{text[1:]}. Use it anyway?"):
        raise CommandError(f"nothing was recorded, because {text}", ExitCode.USAGE)
