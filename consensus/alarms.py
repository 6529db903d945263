"""Alarms, their codes, and the properties of each code. No other module spells a code.

Logs, responses and other nodes receive only an alarm's text, which starts with its code.
docs/operate/alarms.md has the remedy for each code.
"""

from enum import StrEnum
from typing import Final


class AlarmCode(StrEnum):
    """The kind of an alarm. The values are a public interface."""

    ACCESS = "ACCESS"
    BACKUP = "BACKUP"
    CERTIFICATE = "CERTIFICATE"
    CLOCK = "CLOCK"
    CLOCKBEHIND = "CLOCKBEHIND"
    CLOCKSTEP = "CLOCKSTEP"
    COPY = "COPY"
    CORRUPT = "CORRUPT"
    DAMAGED = "DAMAGED"
    DATEINDEX = "DATEINDEX"
    DISKFAULT = "DISKFAULT"
    DISKFILLS = "DISKFILLS"
    FORMAT = "FORMAT"
    INDEXAHEAD = "INDEXAHEAD"
    LEADERLESS = "LEADERLESS"
    NOSPACE = "NOSPACE"
    OLDVERSION = "OLDVERSION"
    PENDING = "PENDING"
    REJECTED = "REJECTED"
    REMOVED = "REMOVED"
    ROLLEDBACK = "ROLLEDBACK"
    SILENT = "SILENT"
    SLOWCPU = "SLOWCPU"
    SLOWDISK = "SLOWDISK"
    SPLITBRAIN = "SPLITBRAIN"
    STALLED = "STALLED"
    SUPERSEDED = "SUPERSEDED"
    WITNESS = "WITNESS"
    INDEX_NOSPACE = "NOSPACE for the index"
    OTHER = "OTHER"
    """An alarm whose text starts with no known code, such as an error of PostgreSQL."""

    def alarm(self, detail: str) -> Alarm:
        """Return the alarm with the text `CODE: detail`."""
        return Alarm(f"{self}: {detail}", self)

    @property
    def metric_label(self) -> str:
        """The label in `alarm_active`. NOSPACE pages, so it is reserved for refused writes."""
        return AlarmCode.OTHER.value if self is AlarmCode.INDEX_NOSPACE else self.value


HALTING_CODES: Final = (AlarmCode.CORRUPT, AlarmCode.ROLLEDBACK)
"""The saved alarms that keep a node out of consensus."""
SAVED_CODES: Final = (*HALTING_CODES, AlarmCode.INDEXAHEAD)
"""The alarms about lost or conflicting blocks, which outlast a restart."""
SUSPECT_CODES: Final = (AlarmCode.CORRUPT, AlarmCode.REJECTED)
"""The alarms after which a node's cached accounts may be wrong."""
TWO_HISTORIES_CODES: Final = (AlarmCode.SUPERSEDED, AlarmCode.SPLITBRAIN)
"""The alarms of a node that has found another incarnation of its cluster."""
SLOW_CODES: Final = (AlarmCode.SLOWDISK, AlarmCode.SLOWCPU)
"""The alarms of a member that clients and leadership transfers avoid."""
CONDITIONS: Final = {
    AlarmCode.CORRUPT: "is CORRUPT",
    AlarmCode.ROLLEDBACK: "is ROLLEDBACK",
    AlarmCode.PENDING: "is unconfirmed",
    AlarmCode.NOSPACE: "has a full disk",
    AlarmCode.INDEX_NOSPACE: "has a full disk",
    AlarmCode.DISKFAULT: "has a disk fault",
    AlarmCode.STALLED: "has a stalled index or log",
    AlarmCode.SLOWDISK: "has a slow disk",
    AlarmCode.SLOWCPU: "has a slow processor",
}
"""The verdict's words for the alarms that explain why a member lags, the most severe first."""


class Alarm:
    """A problem that needs an operator. It is no Struct, because it is sent as its text alone."""

    def __init__(self, text: str, code: AlarmCode = AlarmCode.OTHER) -> None:
        self.text: Final = text
        self.code: Final = code

    @classmethod
    def parse(cls, text: str) -> Alarm:
        """Return the alarm that another node has sent, with the longest code that starts `text`."""
        return cls(text, max(filter(text.startswith, AlarmCode), key=len, default=AlarmCode.OTHER))

    def __str__(self) -> str:
        return self.text

    def __repr__(self) -> str:
        return f"Alarm({self.text!r})"

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Alarm) and (self.code, self.text) == (other.code, other.text)

    def __hash__(self) -> int:
        return self.text.__hash__()
