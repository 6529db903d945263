"""The client accepts the values that the ledger returns, and its errors can be pickled."""

import copy
import inspect
import multiprocessing
import pickle
import traceback
import typing
from pathlib import Path
from uuid import UUID

import httpx
import pytest

import bitnexus
from bitnexus import (
    BatchError,
    ConflictError,
    Ledger,
    LedgerClient,
    LedgerClientError,
    NewTransaction,
    NotProvedError,
    UsageError,
    verify_proof,
)
from bitnexus.node.client.environment import split_urls
from bitnexus.node.client.policy.failover import Failure
from bitnexus.node.protocol.outcomes import Refusal, RefusalReason
from bitnexus.node.protocol.problem_kinds import ProblemKind, make_problem
from bitnexus.node.protocol.rights import Right
from tests.node.access_stage import credentials_in
from tests.node.api_fixture import TRANSACTIONS
from tests.node.cli_stage import serving
from tests.node.fake_ledger import FakeNode
from tests.node.nowhere import NOWHERE

ID = UUID(int=7)
PROBLEM = make_problem(ProblemKind.CONFLICT, "taken")
ARGUMENTS = {
    "problem": PROBLEM,
    "transaction_id": ID,
    "outcomes": (ConflictError(PROBLEM),),
    "failure": Failure("timed out", may_be_recorded=False),
    "refusal": Refusal(ID.bytes, RefusalReason.CONFLICT, "taken"),
    "folder": Path("data"),
}
"""Constructor arguments that cannot be text."""
EXPORTED = [getattr(bitnexus, name) for name in bitnexus.__all__]
ERRORS = [one for one in EXPORTED if isinstance(one, type) and issubclass(one, Exception)]


@pytest.fixture
def url():
    with serving(FakeNode()) as (url,):
        yield url


def pay(ledger, payload=1, **more):
    return ledger.record_transaction(user_id="alice", kind="payment", payload=payload, **more)


@pytest.mark.parametrize("kind", ERRORS)
def test_every_error_survives_pickling_and_copying(kind):
    if inspect.isfunction(kind.__init__):
        names = inspect.signature(kind).parameters
        error = kind(**{name: ARGUMENTS.get(name, name) for name in names})
    else:
        error = kind("message")
    for again in (pickle.loads(pickle.dumps(error)), copy.deepcopy(error)):  # noqa: S301 - our data
        assert (kind, str(error), repr(vars(error))) == (type(again), str(again), repr(vars(again)))


def record_batch(url):
    with Ledger(url) as ledger:
        ledger.record_transactions(
            [NewTransaction(id=one, user_id="alice", kind="k", payload=2) for one in (ID, None)]
        )


def test_error_of_a_pool_worker_reaches_the_parent(url):
    with Ledger(url) as ledger:
        pay(ledger, transaction_id=ID)
    with multiprocessing.get_context("spawn").Pool(1) as pool, pytest.raises(BatchError) as raised:
        pool.apply_async(record_batch, (url,)).get(120)
    conflict, receipt = raised.value.outcomes
    assert (ConflictError, 409, 2) == (type(conflict), conflict.problem.status, receipt.index)


def test_transaction_id_is_accepted_in_every_form(url):
    with Ledger(url) as ledger:
        receipt = pay(ledger)
        raw = ledger.proof(receipt.id).transaction.id
        for form in (receipt.id, raw, raw.hex(), UUID(receipt.id)):
            assert receipt == pay(ledger, transaction_id=form)
            new = NewTransaction(id=form, user_id="alice", kind="payment", payload=1)
            assert [receipt] == ledger.record_transactions([new])
            assert receipt == ledger.receipt(form).receipt
            assert receipt.index == ledger.proof(form).index


def test_key_names_the_same_transaction_as_the_idempotency_key_header(url):
    body = {"user_id": "alice", "kind": "payment", "payload": 1}
    headers = {"Idempotency-Key": '"order-17"'}
    first = httpx.post(url + TRANSACTIONS, json=body, headers=headers, trust_env=False).json()
    with Ledger(url) as ledger:
        receipt = pay(ledger, key="order-17")
        assert (first["id"], 1) == (receipt.id, receipt.index)
        batch = [
            NewTransaction(key="order-17", **body | {"user_id": one}) for one in ("alice", "bob")
        ]
        assert [1, 2] == [one.index for one in ledger.record_transactions(batch)]
        with pytest.raises(ConflictError):
            pay(ledger, payload=2, key="order-17")


@pytest.mark.parametrize(
    "arguments", [{"key": ""}, {"key": 17}, {"key": "\ud800"}, {"key": "a", "transaction_id": ID}]
)
def test_invalid_key_is_rejected_before_sending(arguments):
    with Ledger(f"http://{NOWHERE}") as ledger, pytest.raises(bitnexus.InvalidContentError):
        pay(ledger, **arguments)


@pytest.mark.parametrize(
    "call",
    [
        lambda ledger: next(ledger.events(-1)),
        lambda ledger: next(ledger.filtered_events(0, user_prefix=None)),
        lambda ledger: next(ledger.filtered_events(0, kind=["sale"])),
        lambda ledger: next(ledger.filtered_events(0, user_prefix="\ud800")),
    ],
)
def test_invalid_event_position_or_filter_is_a_usage_error(url, call):
    with Ledger(url) as ledger, pytest.raises(UsageError):
        call(ledger)


def test_hashes_and_keys_are_accepted_as_hex_and_as_bytes(url):
    with Ledger(url) as ledger:
        receipt, cluster = pay(ledger), ledger.cluster()
        proved = ledger.proof(receipt.id, cluster_id=cluster.cluster_id)
        assert proved == ledger.proof(receipt.id, cluster_id=proved.cluster_id)
        assert proved == verify_proof(proved.document, cluster_id=cluster.cluster_id)
        assert ledger.block(receipt.block_hash) == ledger.block(proved.block_hash)
        keys = [member.public_key for member in cluster.members]
        head = ledger.head(keys=keys)
        assert proved.signer.public_key == head.verify(keys)
        assert head == ledger.consistency(head.note, keys=proved.members)
        with pytest.raises(NotProvedError):
            ledger.proof(receipt.id, cluster_id="00" * 32)
        with pytest.raises(UsageError, match="cluster_id must be 64 hex digits"):
            ledger.proof(receipt.id, cluster_id="books")


def test_every_result_type_is_exported():
    def named(hint):
        return {hint}.union(*map(named, typing.get_args(hint))) if type(hint) is not list else set()

    pending = set()
    for name, call in inspect.getmembers(LedgerClient):
        if not name.startswith("_"):
            pending |= named(typing.get_type_hints(call)["return"])
    seen = set()
    while pending:
        kind = pending.pop()
        if isinstance(kind, type) and kind.__module__.startswith("bitnexus") and kind not in seen:
            seen.add(kind)
            assert kind in EXPORTED
            if kind.__module__.endswith(("shapes", "account_types")):
                pending = pending.union(*map(named, typing.get_type_hints(kind).values()))
    assert {bitnexus.Total, bitnexus.Posting, bitnexus.SignedHead} <= seen


def test_nodes_come_from_the_environment_or_a_comma_separated_list(url, monkeypatch):
    monkeypatch.delenv("BITNEXUS_NODES", raising=False)
    with pytest.raises(UsageError, match="BITNEXUS_NODES"):
        Ledger()
    with Ledger(f"http://{NOWHERE}, {url}") as ledger:
        assert 1 == pay(ledger).index
    monkeypatch.setenv("BITNEXUS_NODES", f"http://{NOWHERE},{url},")
    with Ledger() as ledger:
        assert 2 == pay(ledger).index


def test_token_comes_from_the_environment_unless_one_is_passed(tmp_path, monkeypatch):
    monkeypatch.setenv("BITNEXUS_TOKEN", f"token-to-{Right.RECORD}")
    with serving(FakeNode(), credentials=credentials_in(tmp_path)) as (url,):
        with Ledger(url) as ledger:
            assert 1 == pay(ledger).index
        with (
            Ledger(url, token=f"token-to-{Right.READ}") as ledger,
            pytest.raises(bitnexus.AccessError),
        ):
            pay(ledger)


def test_comma_in_a_password_does_not_split_the_url():
    urls = ["http://a:1", "http://ada:x,y@b:2", "https://c:3"]
    assert urls == split_urls(",".join(urls))


@pytest.mark.parametrize(
    "template",
    [
        "http://ada:hunter2@{}",
        "http://ada:hunter2@x@{}",
        "http://ada:hunter2/x@{}",
        "http://ada:hunter2 x@{}",
        "http://ada:hunter2#x@{}",
        "http://ada:hunter2@{}?x=1",
        "ftp://ada:hunter2@{}",
        "ada:hunter2@{}",
    ],
)
@pytest.mark.parametrize(
    "call",
    [
        lambda one: pay(one, timeout_s=0.05),
        lambda one: next(one.events()),
        lambda one: one.remove_member("node2"),
    ],
)
def test_errors_hide_the_password_of_a_url(template, call):
    url = template.format(NOWHERE)
    with pytest.raises(LedgerClientError) as raised, Ledger([url], timeout_s=0.05) as ledger:
        call(ledger)
    shown = "".join(traceback.format_exception(raised.value))
    assert "ada:***@" in shown
    assert "hunter2" not in shown
