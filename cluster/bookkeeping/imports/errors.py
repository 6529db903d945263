"""The errors that reading a table can raise, and the findings that it can report."""

from enum import IntEnum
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


class Proof(IntEnum):
    """What confirms the amounts of a table, the weakest first."""

    NONE = 0
    BALANCES = 1
    """The file's own balances, which can have a wrong sign, unit or currency like its amounts."""
    CLOSING_BALANCE = 2


class Doubt(NamedTuple):
    """A question about a table that can be read, but may be misread."""

    text: str
    settled_by: Proof = Proof.BALANCES
    """The weakest proof that settles the question, or `NONE` if no balance can."""
    shows_balance: bool = False
    """Whether the file appears to have a balance or a total, which contradicts `--balance none`."""

    def yields_to(self, proof: Proof) -> bool:
        """Return whether a proof settles the question."""
        return Proof.NONE < self.settled_by <= proof
