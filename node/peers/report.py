"""The report that members send each other once a second: progress, free disk space, alarms.

It is no message of the core: nothing in Raft depends on it, and `consensus.messages` does not know
it, so a member of an older version drops it like any message of a new kind. Like those messages it
only ever grows at its end, by fields with a default. Relies on their base and on msgspec.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from bitnexus.consensus.messages import Message

Count = Annotated[int, msgspec.Meta(ge=0)]
MAX_ALARMS: Final = 20
MAX_TEXT: Final = 500
"""Characters of one alarm: a report stays small, whatever has gone wrong."""


class Report(Message, frozen=True):
    """The state of the member that sends it."""

    commit_index: Count
    applied_index: Count
    disk_free_bytes: Count
    disk_total_bytes: Count
    shortage: str
    """Why it takes no transactions for now; empty where it would."""
    alarms: tuple[str, ...]
    """Its own, without what it says of other members."""
    version: str
    disk_id: str = ""
    """See `node.peers.disk_ids`."""
    stalls: tuple[str, ...] = ()
    """The names of the sender's stalled dependencies."""
    sent_us: int = 0
    """The sender's monotonic clock, or 0."""
    echo_us: int = 0
    """The receiver's last `sent_us` plus the time for which the sender has held it, or 0."""
    access_digest: bytes = b""
    """The digest of the sender's access file, or empty if it has none."""


_KIND: Final = slice(1, 8)
_REPORT: Final = b"\xa6Report"
"""The kind as msgpack has it, behind the array's length: other messages are not decoded twice."""
_decoder: Final = msgspec.msgpack.Decoder(Report)


def encode_report(report: Report) -> bytes:
    """The report's bytes for the wire."""
    alarms = tuple(alarm[:MAX_TEXT] for alarm in report.alarms[:MAX_ALARMS])
    return msgspec.msgpack.encode(msgspec.structs.replace(report, alarms=alarms))


def decode_report(raw: bytes) -> Report | None:
    """The report in `raw`; None where it is none that this version can read."""
    if raw[_KIND] != _REPORT:
        return None
    try:
        return _decoder.decode(raw)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
