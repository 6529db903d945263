"""Single requests that use the payment rules: validation, limits, rights and offline approval."""

import datetime as dt
import json

import pytest

from bitnexus import (
    AccessError,
    DeclinedError,
    FileSigner,
    InvalidContentError,
    MissingSignaturesError,
    NewTransfer,
    Prepared,
)
from bitnexus.testing import MemoryLedger

SPLIT = [("ada", "-10", "EUR"), ("shop", "9", "EUR"), ("fees", "1", "EUR")]
FEE = [("ada", "-1", "EUR"), ("fees", "1", "EUR")]
PAY = ("ada", "shop", "5", "EUR")


@pytest.fixture
def ledger():
    with MemoryLedger() as ledger:
        ledger.open_account("bank", currency="EUR", floor=None)
        for name in ("ada", "bob", "shop", "fees"):
            ledger.open_account(name, currency="EUR")
        ledger.transfer("bank", "ada", "100", "EUR")
        yield ledger


def test_invalid_requests_name_their_field(ledger):
    bound = {"source": "ada", "target": "shop", "currency": "EUR"}
    many = [f"a{number}" for number in range(21)]
    for field, method, arguments in [
        ("amount", ledger.transfer, bound | {"amount": 1, "up_to": 1}),
        ("at_least", ledger.transfer, bound | {"amount": 1, "at_least": 1}),
        ("at_least", ledger.transfer, bound | {"up_to": 1, "at_least": 2}),
        ("up_to", ledger.transfer, bound | {"up_to": "everything"}),
        ("up_to", ledger.transfer, {"postings": FEE, "up_to": 1}),
        ("from", ledger.transfer, bound | {"source": {"ada", "bob"}, "amount": 1}),
        ("sources", ledger.transfer, bound | {"source": [], "amount": 1}),
        ("sources", ledger.transfer, bound | {"source": many, "amount": 1}),
        ("sources", ledger.transfer, bound | {"source": ["ada", "ada"], "amount": 1}),
        ("sources[1]", ledger.transfer, bound | {"source": ["ada", 7], "amount": 1}),
        ("if_available", ledger.transfer, {"postings": FEE, "if_available": {"ada": {"mni": 1}}}),
        ("if_available", ledger.transfer, {"postings": FEE, "if_available": {"ada": {}}}),
        ("valid_until", ledger.transfer, {"postings": FEE, "valid_until": "2031-01-01"}),
        ("valid_until", ledger.void, {"hold_id": "h", "valid_until": "2031-01-01T00:00:00"}),
        ("postings", ledger.reverse, {"transfer_id": "t", "postings": []}),
        ("amount", ledger.capture, {"hold_id": "h", "postings": FEE, "amount": 1}),
        ("final", ledger.capture, {"hold_id": "h", "final": None}),
        ("amount", ledger.increase, {"hold_id": "h"}),
        ("frozen", ledger.update_account, {"account": "ada", "frozen": True}),
        ("metadata", ledger.update_account, {"account": "ada", "metadata": [1]}),
        ("metadata", ledger.update_account, {"account": "ada", "metadata": {"a": "x" * 4091}}),
        ("through", ledger.lock_period, {"through": "2026-02-30"}),
    ]:
        with pytest.raises(InvalidContentError) as caught:
            method(**arguments)
        assert field == caught.value.field, arguments


def test_a_fixed_amount_from_one_source_keeps_the_bytes_of_a_simple_transfer(ledger):
    plain = ledger.prepare(ledger.transfer, *PAY, id=bytes(16))
    assert "bitnexus-prepared/1" == json.loads(plain.to_json())["format"]
    assert plain == ledger.prepare(
        ledger.transfer, ["ada"], *PAY[1:], id=bytes(16), if_available={}
    )


def test_the_largest_requests_of_a_scoped_token_are_decided(ledger):
    names = [f"c:{number:03}".ljust(256, "x") for number in range(20)]
    for name in names:
        ledger.open_account(name, currency="EUR", metadata={"a": "x" * 4090})
    ledger.transfer(postings=[("bank", -20, "EUR"), *((name, 1, "EUR") for name in names)])
    customer = ledger.client(may="pay", users="c:*")
    new = NewTransfer(sources=names, target="shop", currency="EUR", up_to="all", hold_s=60)
    assert 21 == len(customer.transfers([new])[0].postings)
    ranges = {f"c:{number}": {"min": "0", "max": "9" * 38} for number in range(500)}
    with pytest.raises(DeclinedError, match="unknown account"):
        customer.transfer(names, "shop", 1, "EUR", if_available=ranges)


def test_a_scope_covers_every_source_and_condition(ledger):
    ada = ledger.client(may="pay", users="ada")
    with pytest.raises(AccessError, match="account 'bob'"):
        ada.transfer(["ada", "bob"], "shop", "5", "EUR")
    with pytest.raises(AccessError, match="account 'shop'"):
        ada.transfer(*PAY, if_available={"shop": {"min": "0"}})
    assert "posted" == ada.transfer(*PAY, if_available={"ada": {"min": "100"}}).status


def test_only_the_payers_increase_a_hold_and_only_the_payee_captures_it(ledger):
    ada, shop = (ledger.client(may="pay", users=name) for name in ("ada", "shop"))
    payers = ledger.client(may="pay", users=["ada", "bob"])
    payers.transfer(["ada", "bob"], "shop", "5", "EUR", hold_s=60, id="ada:hold")
    for other in (ada, shop):
        with pytest.raises(AccessError, match="debited accounts"):
            other.increase("ada:hold", hold_s=600)
    with pytest.raises(DeclinedError, match="exceeds hold"):
        payers.increase("ada:hold", postings=[("bank", -5, "EUR"), ("shop", 5, "EUR")])
    assert "held" == payers.increase("ada:hold", hold_s=600).status
    with pytest.raises(AccessError, match="credited accounts"):
        payers.void("ada:hold", amount=1)
    assert "posted" == shop.capture("ada:hold", amount=1).status


def test_the_payee_captures_a_hold_that_was_empty_before_its_increase(ledger):
    ledger.transfer("bob", "shop", currency="EUR", up_to=5, at_least=0, hold_s=60, id="hold")
    ledger.transfer("bank", "bob", 5, "EUR")
    ledger.client(may="pay", users="bob").increase("hold", amount=5)
    assert 5 == ledger.client(may="pay", users="shop").capture("hold").postings[-1].amount


@pytest.mark.parametrize("change", [{"frozen": None}, {"ceiling": None}, {"metadata": {}}], ids=str)
def test_controls_need_manage(ledger, change):
    for rights in (["pay"], ["transfer", "administer"]):
        with pytest.raises(AccessError):
            ledger.client(may=rights).update_account("ada", **change)
    ledger.client(may="manage", users="ada").update_account("ada", **change)


def test_a_period_lock_needs_manage_with_administer(ledger):
    for rights in (["manage"], ["pay", "transfer", "administer"]):
        with pytest.raises(AccessError):
            ledger.client(may=rights).lock_period("2020-01-31")
    with pytest.raises(AccessError):
        ledger.client(may="manage", users="period").lock_period("2020-01-31")
    closer = ledger.client(may=["manage", "administer"])
    assert "2020-01-31" == closer.lock_period(dt.date(2020, 1, 31)).through


def test_a_decline_does_not_state_what_fits_under_a_ceiling(ledger):
    ledger.update_account("shop", ceiling="3.21")
    with pytest.raises(DeclinedError) as caught:
        ledger.client(may="pay", users="ada").transfer(*PAY)
    assert ("ceiling_exceeded", None) == (caught.value.reason, caught.value.available)
    assert "3.21" not in str(caught.value)


def test_every_write_survives_a_prepared_file(ledger):
    until = dt.datetime(2999, 1, 1, tzinfo=dt.UTC)
    for method, arguments, options in [
        (ledger.open_account, ["eve"], {"currency": "EUR", "ceiling": 0, "metadata": {}}),
        (ledger.update_account, ["eve"], {"ceiling": None, "frozen": "all", "metadata": {"a": 1}}),
        (ledger.update_account, ["eve"], {"frozen": None}),
        (ledger.lock_period, [None], {}),
        (ledger.transfer, [["bob", "ada"], *PAY[1:]], {"hold_s": 9, "id": "hold"}),
        (ledger.increase, ["hold"], {"hold_s": 600}),
        (ledger.void, ["hold"], {"postings": [("ada", -1, "EUR"), ("shop", 1, "EUR")]}),
        (ledger.capture, ["hold"], {"amount": 2, "final": False, "id": "part"}),
        (ledger.reverse, ["part"], {"amount": 1}),
    ]:
        prepared = ledger.prepare(method, *arguments, **options, valid_until=until)
        assert prepared == Prepared.from_json(prepared.to_json())
        assert "bitnexus-prepared/2" == json.loads(prepared.to_json())["format"]
        assert "2999-01-01T00:00:00.000000Z" in prepared.describe()
        ledger.submit_prepared(prepared)
    assert (99, 2) == (ledger.account("ada").balance, ledger.account("ada").held)


def test_an_approver_sees_a_bound_as_a_bound(ledger):
    prepared = ledger.prepare(ledger.transfer, ["ada", "b\x1b"], "s\n", None, "EUR", up_to=1000)
    assert [
        "source 1    'ada'",
        "source 2    'b\\x1b'",
        "to          's\\n'",
        "currency    EUR",
        "up_to       1000 at most (the amount is decided when it is recorded)",
    ] == prepared.describe().splitlines()[3:]


@pytest.mark.parametrize(
    ("method", "original", "options", "missing"),
    [
        ("increase", "simple", {"hold_s": 600}, "ada"),
        ("capture", "simple", {"amount": 1}, None),
        ("capture", "split", {}, None),
        ("capture", "split", {"postings": SPLIT}, None),
        ("capture", "split", {"postings": FEE}, "ada"),
        ("void", "drawn", {"amount": 1}, "ada"),
        ("void", "drawn", {"amount": 5}, None),
        ("reverse", "paid", {}, "shop"),
        ("reverse", "paid", {"postings": [("ada", 1, "EUR"), ("fees", -1, "EUR")]}, None),
    ],
)
def test_submit_checks_the_signatures_that_the_rules_need(
    ledger, tmp_path, method, original, options, missing
):
    ledger.transfer(*PAY, hold_s=60, id="simple")
    ledger.transfer(postings=SPLIT, hold_s=60, id="split")
    ledger.transfer(["bank", "ada"], *PAY[1:], hold_s=60, id="drawn")
    ledger.transfer(postings=SPLIT, id="paid")
    signer = FileSigner.create(tmp_path / "key.pem")
    for name in ("ada", "shop"):
        ledger.update_account(name, keys=[signer.public_key])
    prepared = ledger.prepare(getattr(ledger, method), original, **options)
    if missing:
        with pytest.raises(MissingSignaturesError, match=missing):
            ledger.submit_prepared(prepared)
        with pytest.raises(DeclinedError, match="signature required"):
            getattr(ledger, method)(original, **options)
        prepared = prepared.sign(signer)
    assert prepared.id == ledger.submit_prepared(prepared).id


@pytest.mark.parametrize("kind", ["transfer", "update", "group"])
def test_submit_sends_nothing_if_it_cannot_check_the_signatures(ledger, tmp_path, kind):
    signer = FileSigner.create(tmp_path / "key.pem")
    ledger.update_account("ada", keys=[signer.public_key])
    group = ledger.atomic()
    group.transfer(*PAY, id="rent")
    writes = {
        "transfer": ledger.prepare(ledger.transfer, *PAY),
        "update": ledger.prepare(ledger.update_account, "ada", floor="-1"),
        "group": ledger.prepare(group),
    }
    with pytest.raises(AccessError, match="not sent, because the client must read account 'ada'"):
        ledger.client(may=["transfer", "manage"]).submit_prepared(writes[kind])
    ledger.submit_prepared(writes[kind].sign(signer))  # raises if a decline has spent the id


def test_a_payee_submits_a_follow_up_without_reading_the_payer(ledger):
    ledger.transfer(["bank", "ada"], *PAY[1:], hold_s=60, id="drawn")
    shop = ledger.client(may=["read", "transfer"], users="shop")
    assert "posted" == shop.submit_prepared(shop.prepare(shop.capture, "drawn", amount=1)).status
