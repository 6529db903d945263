"""The errors that reading a table can raise, and the findings that it can report."""

from typing import NamedTuple


class TableError(Exception):
    """The table is damaged, exceeds a limit, or cannot be read without another option."""


class CellError(ValueError):
    """A cell has an invalid value, so its row is invalid."""


class QuestionError(TableError):
    """The table can be read in several ways, and the message names the options that choose one."""

    def __init__(self, detail: str, **assumed: object) -> None:
        super().__init__(detail)
        self.assumed = assumed
        """One possible answer, as options. It is used only to find the remaining questions."""


class RowFinding(NamedTuple):
    """A valid row that may be misread. It stops an import."""

    row: int
    text: str
    """The cause, and the options that decide the row."""
