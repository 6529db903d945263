"""The rules by which every node folds the token records."""

import hashlib
import random
import tracemalloc
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from bitnexus.consensus.transaction import encode_transaction
from bitnexus.node.keys import chain_tokens, token_history
from bitnexus.node.keys.chain_tokens import (
    ChainTokens,
    Change,
    Entry,
    Issue,
    Revoke,
    TokenRecord,
    encode_change,
    entry_of,
)
from bitnexus.node.protocol.rights import Right
from bitnexus.node.protocol.token_types import TokenGrant
from bitnexus.storage.index.recent import Place

ID = bytes(16)


def digest(secret):
    return hashlib.sha256(secret.encode()).hexdigest()


def issue(name, secret=None, *, by="root", expires_s=None, **more):
    expires = None if expires_s is None else datetime.fromtimestamp(expires_s, UTC)
    more = {"may": (Right.ADMINISTER,)} | more
    token = TokenGrant(name=name, digest=digest(secret or name), expires=expires, **more)
    return Issue(token=token, by=by, by_digest=digest(by))


def revoke(*secrets, by="root"):
    return Revoke(name=None, digests=tuple(map(digest, secrets)), by=by, by_digest=digest(by))


def apply(tokens, change, at_s=0):
    """Fold a change or a payload, and return why it was ignored."""
    if isinstance(change, Issue | Revoke):
        raw = encode_change(ID, change)
    else:
        raw = encode_transaction(transaction_id=ID, user_id="cluster", kind="token", payload=change)
    tokens.apply(TokenRecord(raw, Place(1, 0), at_s * 1_000_000))
    objection = tokens.ignored.pop(ID, None)
    return objection and objection.reason


def names(tokens):
    return sorted(client.name for client in tokens.live.values())


@pytest.mark.parametrize(
    ("changes", "reason", "live"),
    [
        ([issue("a"), issue("b", "a")], "digest-in-use", ["a"]),
        ([issue("a"), issue("a", "other")], "name-in-use", ["a"]),
        ([issue("a"), revoke("a"), issue("a")], "digest-in-use", []),
        ([revoke("a"), issue("a")], "digest-in-use", []),
        ([issue("a"), revoke("a"), issue("a", "other")], None, ["a"]),
        ([issue("a"), issue("b"), revoke("b", "a", by="a")], "self-revocation", ["a", "b"]),
        (
            [issue("a"), issue("b"), revoke("a", by="b"), revoke("b", by="a")],
            "author-revoked",
            ["b"],
        ),
        ([revoke("file"), issue("a", by="file")], "author-revoked", []),
        ([issue("a b")], "invalid", []),
        ([issue("a", users=("x",))], "invalid", []),
        ([issue("a", may=(Right.READ,), users=())], "invalid", []),
        ([{"action": "revoke"}], "invalid", []),
        ([None], "invalid", []),
    ],
)
def test_fold(changes, reason, live):
    tokens = ChainTokens()
    reasons = [apply(tokens, change) for change in changes]
    assert ([None] * (len(changes) - 1) + [reason], live) == (reasons, names(tokens))


def test_expiry_frees_the_name_and_the_slot_but_not_the_secret(monkeypatch):
    monkeypatch.setattr(chain_tokens, "MAX_LIVE_TOKENS", 2)
    tokens = ChainTokens()
    assert [None, None] == [apply(tokens, issue("a", expires_s=10)), apply(tokens, issue("b"))]
    assert "too-many-tokens" == apply(tokens, issue("c"), at_s=9)
    assert None is apply(tokens, revoke("in a file"), at_s=9)
    assert "digest-in-use" == apply(tokens, issue("c", "a"), at_s=10)
    assert (None, ["a", "b"]) == (apply(tokens, issue("a", "new"), at_s=10), names(tokens))


@pytest.mark.parametrize("is_revoked", [False, True])
def test_ended_token_takes_at_most_200_bytes(monkeypatch, is_revoked):
    monkeypatch.setattr(token_history, "_BUCKETS", 16)  # their fixed cost would dominate
    tokens, count = ChainTokens(), 2_000
    apply(tokens, issue("warms-the-caches"))
    tracemalloc.start()
    try:
        for step in range(count):
            name = f"{step:063}"
            apply(tokens, issue(name, expires_s=10**9 if is_revoked else step + 1), at_s=step)
            if is_revoked:
                apply(tokens, revoke(name), at_s=step)
        assert count + 1 == len(tokens.history)
        held_bytes = tracemalloc.get_traced_memory()[0]
        del tokens
        assert 32 < (held_bytes - tracemalloc.get_traced_memory()[0]) / count <= 200
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("seed", range(5))
def test_history_restores_the_details_of_every_token(monkeypatch, seed):
    monkeypatch.setattr(token_history, "_BUCKETS", 3)
    monkeypatch.setattr(token_history, "_PAGE_ROWS", 7)
    choose, tokens = random.Random(seed).choice, ChainTokens()
    records, entries, newest = {}, {}, {}
    for step in range(3, 300):
        name, secret, place = choose("abcde"), str(choose(range(step))), Place(*divmod(step, 3))
        new = issue(name, secret, expires_s=step + choose([1, 5, 50]))
        change = choose([new, replace(revoke(secret), name=choose([name, None]))])
        records[place] = TokenRecord(encode_change(ID, change), place, step * 1_000_000)
        tokens.apply(records[place])
        key, made = bytes.fromhex(digest(secret)), Change("root", place.index, step * 1_000_000)
        if change is not new:
            entry = entries.setdefault(key, Entry(len(entries), change.name))
            if entry.revoked is None:
                entry.revoked, newest[entry.name] = made, key
        elif tokens.ignored.pop(ID, None) is None:
            assert key not in entries
            entries[key], newest[name] = Entry(len(entries), name, new.token, made), key
        assert all(newest[one] == tokens.history.newest(one).digest for one in filter(None, newest))
    assert entries == {key: entry_of(tokens.history.find(key), records) for key in entries}


def test_bytes_of_the_records_are_stable():
    changes = [
        issue("a", may=(Right.PAY,), users=("a:*",), expires_s=9, booking_days=1),
        revoke("a"),
    ]
    found = hashlib.sha256(b"".join(encode_change(ID, one) for one in changes)).hexdigest()
    assert "3cd1e1527bd193a42efb30847193d15649f1e37e7043c4b6cfbb8a9f11e970a1" == found


@pytest.mark.parametrize("seed", range(20))
def test_revocation_is_permanent_and_one_administrator_remains(seed):
    choose, tokens = random.Random(seed).choice, ChainTokens()
    secrets, revoked = ["root"], set()
    for step in range(200):
        by = choose(secrets[-6:])
        if choose([True, False]):
            change = issue(choose("abcde"), secret := choose([f"s{step}", *secrets[-1:]]), by=by)
            if apply(tokens, change) is None:
                secrets.append(secret)
        elif apply(tokens, revoke(target := choose(secrets[-6:]), by=by)) is None:
            revoked.add(target)
        live = {key.hex() for key in tokens.live}
        assert live.isdisjoint(map(digest, revoked))
        assert set(secrets) - revoked
        assert len(set(names(tokens))) == len(live)
    assert revoked
