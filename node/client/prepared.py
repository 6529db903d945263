"""`Prepared`: a write that collects signatures offline, and its JSON file.

The file holds the fields of the HTTP request. The signed bytes are always rebuilt from these
fields, and the description is derived from those bytes, so an approver signs what is shown.
"""

import json
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any, Final, Literal, Self
from uuid import UUID

import msgspec
from msgspec import Meta

from bitnexus.consensus.accounts import operations as terms
from bitnexus.consensus.accounts.signatures import (
    content_of,
    signatures_of,
    verify_signatures,
    with_signatures,
)
from bitnexus.consensus.payload import DECODE_ERRORS, InvalidTransactionError
from bitnexus.node.client.calls.arguments import as_uuid, checking_arguments, validating
from bitnexus.node.client.calls.records import record_operation, with_id
from bitnexus.node.client.calls.write_requests import member_of, operation_of, request_of
from bitnexus.node.client.errors import UsageError
from bitnexus.node.protocol.input.account_requests import PAYMENT_KINDS
from bitnexus.node.protocol.input.identifiers import IdSource
from bitnexus.node.protocol.input.operation_lists import (
    MEMBER_SHAPES,
    Draft,
    check_size,
    draft_of,
    finish,
    first_with_id,
)
from bitnexus.node.protocol.input.signing import (
    SignerLike,
    attach_signatures,
    keyed_signers,
    sign_all,
)
from bitnexus.node.protocol.input.texts import plain_text
from bitnexus.node.protocol.json_types import Hash, load_unique
from bitnexus.node.protocol.shapes import NewTransaction

type _Action = Literal[
    "record",
    "open",
    "update",
    "lock_period",
    "transfer",
    "capture",
    "void",
    "increase",
    "reverse",
    "atomic",
]
_TEXT_FIELDS: Final = frozenset({"account", "to", "user_id", "kind", "memo", "reference"})


class _File(msgspec.Struct, forbid_unknown_fields=True):
    """`request` is the HTTP body, with the `account` or `original` that HTTP has in the path."""

    format: Literal["bitnexus-prepared/1", "bitnexus-prepared/2"]
    """Version 2 is written only for a request that version 1 cannot express."""
    cluster_id: Hash
    action: _Action
    request: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Prepared:
    """A write with its id and its signatures so far. `Ledger.prepare` and `from_json` create it.

    It is immutable, and its methods need no network. They raise UsageError for invalid input.
    """

    cluster_id: str
    raw: bytes
    """The canonical bytes of the operation, with its signatures."""
    key: str | None = None
    text_id: str | None = None
    """The text from which `id` is derived, if the write has a text id."""
    reopen: bool = False
    """True if a period lock may move back. Signatures do not cover this field."""

    def __post_init__(self) -> None:
        with validating():
            verify_signatures(bytes.fromhex(self.cluster_id), self.raw)
        if self.text_id is not None and str(as_uuid(self.text_id)) != self.id:
            raise UsageError(f"the text id {self.text_id!r} does not belong to the id {self.id}")

    @property
    def id(self) -> str:
        """The id that the transaction will have."""
        return str(UUID(bytes=operation_of(self.raw).id))

    @property
    def signers(self) -> list[str]:
        """The public keys that have signed, in hex."""
        return [one.key.hex() for one in signatures_of(self.raw)]

    @classmethod
    def from_json(cls, text: str | bytes) -> Prepared:
        """Read a prepared file, and verify its signatures."""
        if isinstance(text, str):
            text = text.removeprefix("\ufeff")  # an editor's byte order mark
        try:
            file = msgspec.convert(load_unique(text), _File)
            file.request = _without_payment_key(file.action, file.request)
            if file.action == "atomic":
                return PreparedGroup.of(file.cluster_id, _encode_group(file.request))
            raw = _encode(file.action, file.request)
        except UnicodeDecodeError:
            raise UsageError("not a valid prepared request: save the file as UTF-8") from None
        except (*DECODE_ERRORS, ValueError) as error:
            raise UsageError(f"not a valid prepared request: {error}") from None
        request = file.request
        source = IdSource.of(request["id"], request.get("key"), reopen=request.get("reopen", False))
        return cls(file.cluster_id, raw, *source)

    def to_json(self) -> str:
        """Return the text of the prepared file."""
        action, request = self._request()
        is_new = (
            self.text_id or terms.required_format(operation_of(self.raw)) > terms.ACCOUNTS_FORMAT
        )
        version: Final = "bitnexus-prepared/2" if is_new else "bitnexus-prepared/1"
        file = _File(version, self.cluster_id, action, request)
        return msgspec.json.format(msgspec.json.encode(file).decode()) + "\n"

    def describe(self) -> str:
        """Return everything that a signature covers, and the signers, as text for a terminal."""
        action, request = self._request()
        lines = [("cluster", self.cluster_id), ("action", action)]
        for name, value in request.items():
            if name == "postings":
                lines += [
                    ("posting", f"{one['amount']} {one['currency']} {_quoted(one['account'])}")
                    for one in value
                ]
            elif name == "sources":
                lines += [(f"source {at}", _quoted(one)) for at, one in enumerate(value, 1)]
            elif name == "up_to":
                bound = "ALL that the sources can give" if value == "all" else f"{value} at most"
                lines.append((name, f"{bound} (the amount is decided when it is recorded)"))
            elif name == "force":
                lines.append((name, "FORCED: ignores floors, ceilings, freezes and a hold's state"))
            elif name == "keys":
                lines += [("new key", key) for key in value or ["none (removes all keys)"]]
            elif name == "id" and self.text_id:
                lines += [("id", self.id), ("text id", _quoted(value))]
            elif name in _TEXT_FIELDS:
                lines.append((name, _quoted(value)))
            elif name in {"payload", "metadata", "if_version", "if_available"}:
                lines.append((name, json.dumps(value)))
            elif name not in {"key", "signatures"}:
                lines.append((name, "none" if value is None else str(value)))
        lines += [("signed by", key) for key in self.signers]
        return "\n".join(f"{name:10}  {value}" for name, value in lines)

    def sign(self, signer: SignerLike) -> Self:
        """Return a copy that also has the signatures of one or several signers."""
        with checking_arguments():
            signers = keyed_signers(signer)
        with validating():
            (raw,) = sign_all(bytes.fromhex(self.cluster_id), [self.raw], signers)
        return replace(self, raw=raw)

    def merge(self, other: Prepared) -> Self:
        """Return a copy that also has the signatures of another copy of the same request."""
        if (other.cluster_id, content_of(other.raw)) != (self.cluster_id, content_of(self.raw)):
            raise UsageError("the requests cannot be merged, because their content differs")
        with validating():
            raw = with_signatures(self.raw, signatures_of(other.raw))
        return replace(
            self, raw=raw, key=self.key or other.key, text_id=self.text_id or other.text_id
        )

    def _request(self) -> tuple[Any, dict[str, Any]]:
        return request_of(self.raw, IdSource(self.key, self.text_id, self.reopen))


@dataclass(frozen=True, slots=True, kw_only=True)
class PreparedGroup(Prepared):
    """An atomic group. A signer signs every member. `id` and `raw` belong to the first member."""

    drafts: tuple[Draft, ...]

    def __post_init__(self) -> None:
        with validating():
            check_size([one.raw for one in self.drafts], is_atomic=True)
            for draft in self.drafts:
                verify_signatures(bytes.fromhex(self.cluster_id), draft.raw)

    @classmethod
    def of(cls, cluster_id: str, drafts: Sequence[Draft]) -> Self:
        """Wrap the finished members of a group."""
        return cls(cluster_id, drafts[0].raw, *drafts[0].source, drafts=tuple(drafts))

    @property
    def signers(self) -> list[str]:
        """The public keys that have signed any member, in hex."""
        return sorted({one.key.hex() for draft in self.drafts for one in signatures_of(draft.raw)})

    def describe(self) -> str:
        """Return every member with its signers, as text for a terminal."""
        count = len(self.drafts)
        text = f"cluster     {self.cluster_id}\naction      atomic group of {count}: all or nothing"
        for position, member in enumerate(self._members()):
            text += f"\n\noperation   {position}\n" + member.describe().partition("\n")[2]
        return text

    def sign(self, signer: SignerLike) -> Self:
        """Return a copy in which each member also has the signatures of one or several signers."""
        with checking_arguments():
            signers = list(keyed_signers(signer).values())
        return self._with(one.sign(signers) for one in self._members())

    def merge(self, other: Prepared) -> Self:
        """Return a copy that also has the signatures of another copy of the same group."""
        others = other._members() if isinstance(other, PreparedGroup) else [other]  # noqa: SLF001 - same class
        # Each member binds its whole group, so different groups differ in their first member.
        return self._with(map(Prepared.merge, self._members(), others))

    def _members(self) -> list[Prepared]:
        return [Prepared(self.cluster_id, one.raw, *one.source) for one in self.drafts]

    def _with(self, members: Iterable[Prepared]) -> Self:
        pairs = zip(self.drafts, list(members), strict=True)
        return self.of(self.cluster_id, [draft._replace(raw=one.raw) for draft, one in pairs])

    def _request(self) -> tuple[Any, dict[str, Any]]:
        return "atomic", {"operations": list(map(member_of, self.drafts))}


class _GroupRequest(msgspec.Struct, forbid_unknown_fields=True):
    operations: Annotated[
        list[Annotated[dict[str, Any], Meta(min_length=1, max_length=1)]], Meta(min_length=1)
    ]


def _encode_group(request: dict[str, Any]) -> list[Draft]:
    """Encode a group as a node does. Raises ValueError or msgspec.ValidationError."""
    members = msgspec.convert(request, _GroupRequest).operations
    drafts = [
        _draft(kind, _without_payment_key(kind, body))
        for member in members
        for kind, body in member.items()
    ]
    if not any(one.has_id for one in drafts):
        raise InvalidTransactionError("id", "is missing")
    first = first_with_id(drafts)
    if drafts[first].source.key is not None and any(
        kind in PAYMENT_KINDS and not draft.has_id
        for (kind,), draft in zip(members, drafts, strict=True)
    ):  # Up to 0.13.0, a payment could derive its id from a key. The file also has that key's id.
        drafts[first] = drafts[first]._replace(source=drafts[first].source._replace(key=None))
    return finish(drafts, is_atomic=True)


def _encode(action: str, request: dict[str, Any]) -> bytes:
    """Encode a request as a node does. Raises ValueError or msgspec.ValidationError."""
    if request.get("id") is None:
        raise InvalidTransactionError("id", "is missing")
    if action == "record":
        return record_operation(with_id(msgspec.convert(request, NewTransaction)))
    draft = _draft(action, request)
    return attach_signatures(draft.raw, draft.signatures, has_id=True)


def _without_payment_key[Body](kind: str, body: Body) -> Body | dict[str, Any]:
    """Drop the `key` that a file of 0.13.0 or earlier can have next to the id of a payment."""
    if kind in PAYMENT_KINDS and isinstance(body, dict) and body.get("id") is not None:
        return {name: value for name, value in body.items() if name != "key"}
    return body


def _draft(kind: str, body: object) -> Draft:
    if kind not in MEMBER_SHAPES:
        raise ValueError(f"{kind!r:.40} is not one of {', '.join(MEMBER_SHAPES)}")
    return draft_of(kind, msgspec.convert(body, MEMBER_SHAPES[kind]))


def _quoted(text: str) -> str:
    """Quote and escape text. Also spell out letters beyond ASCII, which can look like others."""
    text = plain_text(text)
    return repr(text) if repr(text) == ascii(text) else f"{text!r} ({text!a})"
