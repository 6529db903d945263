"""Logs clients' writes and denied requests. `docs/books/audit-log.md` lists the events.

A write is logged before it is submitted, because it can commit after its request has ended. The
lines bypass structlog, which is too slow for the 4,000 lines of a full batch.
"""

import json
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Final, NamedTuple, Protocol

from msgspec import UNSET

from bitnexus.consensus.accounts.operations import (
    FollowUp,
    LockPeriod,
    Open,
    Update,
    decode_operation,
)
from bitnexus.consensus.decisions import EFFECTIVE, decode_stored
from bitnexus.consensus.transaction import transaction_id
from bitnexus.node.protocol.input.uuid7 import uuid_text
from bitnexus.node.protocol.outcomes import Accepted, Decided, Outcome, Refusal, RefusalReason
from bitnexus.node.runtime.node import Node
from bitnexus.node.system.log import current_queue, line_prefix

_ALWAYS_LOGGED: Final = frozenset({"open", "update", "lock_period", "reverse"})
_NEEDS_QUOTES: Final = re.compile(r'[ "=\\]')
_embedded_log = logging.getLogger("bitnexus.audit")
"""Receives the lines in a program that embeds a node, because that program has no log queue."""


class Write(Protocol):
    """A requested operation, with the text from which the client's id was derived."""

    raw: bytes
    kind: str
    text_id: str | None
    key: str | None


class Sender(NamedTuple):
    """The name of a write's client, and the ids of its request, which need no quotes."""

    client: str
    ids: Mapping[str, str]


class AuditedSubmit:
    """The logged writes of one submit. Each write gets at most one line with its outcome."""

    def __init__(
        self,
        node: Node,
        senders: Mapping[int, Sender],
        raws: Sequence[bytes],
        writes: Sequence[Write],
    ) -> None:
        """Log the request at each position in `senders`. `writes` is empty for records."""
        self._applied_index = node.applied_index
        self._pending: dict[int, str] = {}
        for slot, (client, ids) in senders.items():
            kind, more = (writes[slot].kind, _details(writes[slot])) if writes else ("record", "")
            for name, value in ids.items():
                more += f" {name}={value}"
            identifier = uuid_text(transaction_id(raws[slot]))
            self._pending[slot] = f"client={client} operation={kind} id={identifier}{more}"
        _log([f"event=write_asked {subject}" for subject in self._pending.values()])

    def settle(self, first: int, outcomes: Sequence[Outcome]) -> None:
        """Log the outcomes of consecutive writes, starting at the position `first`."""
        lines = [
            _outcome_line(outcome, subject, self._applied_index)
            for slot, outcome in enumerate(outcomes, first)
            if (subject := self._pending.pop(slot, None))
        ]
        _log(lines)

    def abandon(self, slots: Iterable[int], *, is_refused: bool) -> None:
        """Log that some outcomes are no longer awaited, or that a signature was invalid."""
        line = "write_refused {} reason=invalid-signature" if is_refused else "write_unknown {}"
        subjects = [self._pending.pop(slot, None) for slot in slots]
        _log([f"event={line.format(subject)}" for subject in subjects if subject])


def audited_places(node: Node, writes: Sequence[Write], requested: Sequence[bool]) -> Sequence[int]:
    """Return the positions of the transactions to log. `writes` is empty for records.

    `requested` states for each transaction whether its request has the audit header.
    """
    places: Sequence[int] = (
        range(len(requested))
        if node.config.audit_all_writes
        else [at for at, one in enumerate(writes) if requested[at] or one.kind in _ALWAYS_LOGGED]
    )
    is_logged = places and (current_queue() or _embedded_log.isEnabledFor(logging.INFO))
    return places if is_logged else ()


def log_denial(fields: Mapping[str, object]) -> None:
    """Log a request that lacked a valid token or a right. Fields that are None are omitted."""
    pairs = (f"{name}={_quoted(str(value))}" for name, value in fields.items() if value is not None)
    _log([" ".join(["event=access_denied", *pairs])])


def _outcome_line(outcome: Outcome, subject: str, applied_index: int) -> str:
    if isinstance(outcome, Refusal) and outcome.reason is not RefusalReason.UNKNOWN:
        return f"event=write_refused {subject} reason={outcome.reason}"
    if isinstance(outcome, Refusal | Accepted):
        return f"event=write_unknown {subject}"
    index = (outcome.receipt if isinstance(outcome, Decided) else outcome).index
    if index <= applied_index:
        return f"event=write_replayed {subject} index={index}"
    if isinstance(outcome, Decided):
        verdict = decode_stored(outcome.decision).verdict
        if verdict not in EFFECTIVE:
            return f"event=write_declined {subject} index={index} reason={verdict}"
    return f"event=write_made {subject} index={index}"


def _details(write: Write) -> str:
    """Return the fields that identify what an operation acts on, each after a space."""
    text = "" if write.text_id is None else f" text_id={_quoted(write.text_id)}"
    text += "" if write.key is None else f" key={_quoted(write.key)}"
    if write.kind == "transfer":
        return text
    operation = decode_operation(write.raw)
    terms = operation.terms
    if isinstance(terms, Open | Update):
        return " ".join([text, f"account={_quoted(operation.user_id)}", *_settings(terms)])
    if isinstance(terms, LockPeriod):
        return f"{text} through={terms.through or 'none'}"
    return f"{text} original={operation.user_id}" if isinstance(terms, FollowUp) else text


def _settings(terms: Open | Update) -> Iterator[str]:
    """Yield what an operation sets. Metadata is only named, because it can be personal data."""
    options = terms.options
    if isinstance(terms, Open) or terms.sets_floor:
        yield f"floor={terms.floor or 'none'}"
    if options.ceiling is not UNSET:
        yield f"ceiling={options.ceiling or 'none'}"
    if options.frozen is not UNSET:
        yield f"frozen={options.frozen or 'none'}"
    if isinstance(terms, Update) and terms.closed is not None:
        yield f"closed={str(terms.closed).lower()}"
    if terms.signers is not None:
        yield f"keys={len(terms.signers.keys)}"
    if options.sets_metadata:
        yield "metadata=set"


def _quoted(text: str) -> str:
    """Return a logfmt value without a literal `=`, so that grep cannot mistake it for a field."""
    is_printable = text.isprintable()
    if is_printable and not _NEEDS_QUOTES.search(text):
        return text
    return json.dumps(text, ensure_ascii=not is_printable).replace("=", r"\u003d")


def _log(lines: list[str]) -> None:
    if (queue := current_queue()) is None:
        for line in lines:
            _embedded_log.info(line)
    else:
        prefix = line_prefix("info", "audit")
        queue.write("".join([f"{prefix} {line}\n" for line in lines]))
