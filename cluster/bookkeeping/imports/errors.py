"""The errors that reading a table can raise."""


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
