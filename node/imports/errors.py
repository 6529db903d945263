"""The errors that reading a table can raise."""


class TableError(Exception):
    """The table is damaged, exceeds a limit, or cannot be read without another option."""


class CellError(ValueError):
    """A cell has an invalid value, so its row is invalid."""
