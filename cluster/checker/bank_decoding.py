"""Decodes decisions as in docs/reference/spec/formats.md, without using any of the node's code."""

import re
from collections.abc import Callable, Sequence
from fractions import Fraction
from hashlib import sha256
from typing import Any, Final, NamedTuple

from msgspec import Raw, msgpack

from bitnexus.cluster.checker.bank_model import NO_LOCK, Account, Changes, Draw, Id, Lock, Request

ACCEPTED: Final = "accepted"
_SALT_BYTES: Final = 16
_GROUP_TAG: Final = b"bitnexus-group/1\n"
_RECORD_FIELDS: Final = 4
_ACCOUNT, _STATUS, _AMOUNTS, _LOCK = 1, 2, 4, 5
"""The tags of the results."""
_TOKEN_NAME: Final = re.compile(r"[-0-9A-Z_a-z]{1,63}")


class Slot(NamedTuple):
    """The place of a member in its group."""

    position: int
    size: int
    digest: bytes


class Status(NamedTuple):
    """The recorded state of a transfer. The last three fields describe a changed, open transfer."""

    transfer: Id
    status: str
    deadline_us: int | None
    remaining: list[tuple[str, Fraction]] | None = None
    is_captured: bool = False
    previous_deadline_us: int | None = None


class Recorded(NamedTuple):
    """A decoded decision. The verdict "itemized" is `ACCEPTED` here, and sets `itemized`."""

    request: Request
    verdict: str
    accounts: dict[str, Account]
    statuses: list[Status]
    itemized: Changes | None
    locks: list[str | None]
    slot: Slot | None
    is_new: bool
    """True if the request needs format 3."""
    content: bytes
    signatures: list[tuple[bytes, bytes]]
    author: str | None = None


def unsigned(request: bytes) -> bytes:
    """Return the content of a plain record or an operation, which omits its signatures."""
    fields = msgpack.decode(request, type=list[Raw])
    record, terms = fields[:_RECORD_FIELDS], fields[_RECORD_FIELDS:-1]
    is_plain = not terms or msgpack.decode(terms[0]) == ["record"]
    return msgpack.encode(record if is_plain else [*record, *terms, []])


def decode_recorded(raw: bytes, name_id: Callable[[bytes], Id] = bytes) -> Recorded:
    """Decode a decision from a block. `name_id` converts ids to the form that the history uses."""
    _, verdict, parts = msgpack.decode(raw)
    operation, *encoded = [part[_SALT_BYTES:] for part in parts]
    operation_id, subject, _, _, (action, *terms), signatures = msgpack.decode(operation)
    options = terms.pop() if terms and isinstance(terms[-1], dict) else {}
    request = Request(
        id=name_id(operation_id),
        action=action,
        subject=subject,
        signed_by=frozenset(key for key, _ in signatures),
        **(_option_fields(options) | _term_fields(action, terms, name_id)),
    )
    results = list(map(msgpack.decode, encoded))
    author = results.pop() if results and isinstance(results[-1], str) else None
    if author is not None and not _TOKEN_NAME.fullmatch(author):
        raise ValueError(f"the author {author!r} is not the name of a token")
    if not all(isinstance(one, list) for one in results):
        raise ValueError("a part of a decision is neither a result nor its last part, the author")
    amounts = [dict(_changes(one[1])) for one in results if one[0] == _AMOUNTS]
    if len(amounts) != (verdict == "itemized"):
        raise ValueError(f"a decision is {verdict}, and has {len(amounts)} results with amounts")
    return Recorded(
        request=request,
        verdict=ACCEPTED if amounts else verdict,
        accounts=dict(_account(one, name_id) for one in results if one[0] == _ACCOUNT),
        statuses=[_status(one, name_id) for one in results if one[0] == _STATUS],
        itemized=amounts[0] if amounts else None,
        locks=[one[1] for one in results if one[0] == _LOCK],
        slot=Slot(*options["group"]) if "group" in options else None,
        is_new=bool(options) or action in {"increase", "lock_period"},
        content=unsigned(operation),
        signatures=signatures,
        author=author,
    )


def group_digest(members: Sequence[Recorded]) -> bytes:
    """Hash the members' contents without their slots, as each slot must state it."""
    contents = []
    for member in members:
        fields = msgpack.decode(member.content, type=list[Raw])
        terms = msgpack.decode(fields[_RECORD_FIELDS])
        if member.slot is not None:
            del terms[-1]["group"]
            if not terms[-1]:  # an empty map is omitted, and then absent keys are omitted too
                has_no_keys = terms[0] in {"open", "update"} and terms[-2] is None
                del terms[-2 if has_no_keys else -1 :]
        contents.append(msgpack.encode([*fields[:_RECORD_FIELDS], terms, []]))
    return sha256(_GROUP_TAG + msgpack.encode(contents)).digest()


def _term_fields(action: str, terms: list[Any], name_id: Callable[[bytes], Id]) -> dict[str, Any]:
    match action, terms:
        case "open", (currency, decimals, floor, *signers):
            definition = {"currency": currency, "decimals": decimals, "floor": _number(floor)}
            return definition | {"lock": _lock(*signers)}
        case "update", (sets_floor, floor, closed, *signers):
            changes = {"sets_floor": sets_floor, "floor": _number(floor), "closed": closed}
            return changes | {"lock": _lock(*signers)}
        case "transfer", (date, _, _, postings, hold_s, if_version):
            moved = {"date": date, "postings": _postings(postings)}
            return moved | {"hold_s": hold_s, "if_version": if_version}
        case "condition", (last,):
            return {"original": last and name_id(last)}
        case "lock_period", (through,):
            return {"date": through}
        case "capture", (date, _, _, original, amount):
            return {"date": date, "original": name_id(original), "amount": _number(amount)}
        case _, (date, _, _, original):
            return {"date": date, "original": name_id(original)}
    return {}


def _option_fields(options: dict[str, Any]) -> dict[str, Any]:
    draw = options.get("draw")
    return {
        "amount": _number(options.get("amount")),
        "ceiling": _number(options.get("ceiling")),
        "sets_ceiling": "ceiling" in options,
        "frozen": options.get("frozen"),
        "sets_frozen": "frozen" in options,
        "draw": draw and Draw(draw[0], draw[1], draw[2], _number(draw[3]), _number(draw[4])),
        "is_final": options.get("final", True),
        "is_forced": options.get("force", False),
        "hold_s": options.get("hold_s"),
        "if_available": tuple(
            (name, _number(least), _number(most))
            for name, least, most in options.get("if_available", ())
        ),
        "postings": _postings(options.get("postings", ())),
        "sets_metadata": options.get("sets_metadata", False),
        "valid_until_us": options.get("valid_until_us"),
    }


def _postings(postings: Sequence[Sequence[str]]) -> tuple[tuple[str, Fraction, str], ...]:
    return tuple((name, Fraction(amount), currency) for name, amount, currency in postings)


def _changes(postings: Sequence[Sequence[str]]) -> list[tuple[str, Fraction]]:
    return [(name, amount) for name, amount, _ in _postings(postings)]


def _number(text: str | None = None, decimals: int = 0) -> Fraction | None:
    return None if text is None else Fraction(text) / 10**decimals


def _lock(signers: tuple[int, list[bytes]] | None = None) -> Lock | None:
    return None if signers is None else (signers[0], frozenset(signers[1]))


def _status(result: list[Any], name_id: Callable[[bytes], Id]) -> Status:
    _, transfer, status, deadline_us, *remainder = result
    state = Status(name_id(transfer), status, deadline_us)
    if not remainder:
        return state
    return state._replace(
        remaining=_changes(remainder[0]["postings"]),
        is_captured=remainder[0].get("is_captured", False),
        previous_deadline_us=remainder[0].get("previous_deadline_us"),
    )


def _account(result: list[Any], name_id: Callable[[bytes], Id]) -> tuple[str, Account]:
    _, name, currency, decimals, version, amount, balance, held, floor, initial, *rest = result
    omitted: list[Any] = [None, None, {}]
    closed, signers, initial_signers, controls = rest + omitted[len(rest) - 1 :]
    return name, Account(
        currency=currency,
        decimals=decimals,
        floor=_number(floor, decimals),
        initial_floor=_number(initial, decimals),
        closed=closed,
        version=version,
        balance=Fraction(int(balance), 10**decimals),
        held=Fraction(int(held), 10**decimals),
        amount=Fraction(int(amount), 10**decimals),
        lock=_lock(signers) or NO_LOCK,
        initial_lock=_lock(initial_signers) or NO_LOCK,
        ceiling=_number(controls.get("ceiling"), decimals),
        initial_ceiling=_number(controls.get("initial_ceiling"), decimals),
        frozen=controls.get("frozen"),
        metadata_id=name_id(controls["metadata_id"]) if "metadata_id" in controls else None,
    )
