"""The collection of signatures ends as soon as the last voter has replied."""

import asyncio
from types import SimpleNamespace

import pytest
from nacl.signing import SigningKey

from bitnexus.node.peers.signatures import SignReply, Subject
from bitnexus.node.proofs.signed_head import Head, origin_of, parse_head
from bitnexus.node.runtime import cosigning


@pytest.mark.asyncio
@pytest.mark.parametrize("iterations", range(4))
async def test_a_reply_in_any_loop_iteration_ends_the_wait(iterations, monkeypatch):
    own, other = SigningKey(b"a" * 32), SigningKey(b"b" * 32)
    voters = dict.fromkeys(bytes(key.verify_key) for key in (own, other))
    quorum = SimpleNamespace(members=voters, is_met=lambda keys: keys == voters.keys())
    monkeypatch.setattr(cosigning, "voters_at", lambda *_: quorum)
    unused = dict.fromkeys(["proving", "books", "approvals", "roster", "wait_applied"])
    cosigner = cosigning.Cosigner(signing_key=own, send=lambda *_: True, **unused)
    note = Head(origin_of(bytes(32)), 1, bytes(32)).signed(own)
    text = parse_head(note).text

    collecting = asyncio.create_task(cosigner._collect(Subject(1), note, 60))
    for _ in range(1 + iterations):
        await asyncio.sleep(0)
    reply = SignReply(Subject(1), text, other.sign(text.encode()).signature)
    cosigner._on_reply(bytes(other.verify_key), reply)
    for _ in range(10):
        await asyncio.sleep(0)

    assert collecting.done()
    assert voters.keys() == collecting.result().signatures.keys()
