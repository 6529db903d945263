"""A proof discloses only the balance and the entries that its request names."""

import json
import re
from random import Random

import httpx
import pytest

from bitnexus import DeclinedError, verify_payment
from bitnexus.consensus.accounts.results import decode_result
from bitnexus.node.proofs.decisions import OUTCOMES
from bitnexus.node.proofs.disclosure import owner_of
from tests.node.access_stage import bearer
from tests.support.own_cluster import trusting

SALE = [("ada", -10), ("shop", 9), ("fees", 1)]


@pytest.fixture
def ledger(memory_ledger):
    memory_ledger.open_account("bank", currency="EUR", floor=None)
    for name in ("ada", "promo", "shop", "fees"):
        memory_ledger.open_account(name, currency="EUR")
        memory_ledger.transfer("bank", name, "7000", "EUR")
    return memory_ledger


def eur(postings, factor=1):
    return [(name, amount * factor, "EUR") for name, amount in postings]


def disclosed(ledger, operation_id, **options):
    """Return the accounts whose results are in the file, whatever the verifier reports."""
    proved = ledger.decision_proof(operation_id, allow=OUTCOMES, **options)
    owners = owners_in(proved.document.decode())
    assert owners == {proved.discloses} - {None}
    return owners


def declined(write, *arguments, **options):
    with pytest.raises(DeclinedError) as caught:
        write(*arguments, **options)
    return caught.value.id


def every_operation(ledger, postings):
    """Yield a transfer, holds, and each kind of follow-up, both whole and in parts."""
    whole, part = eur(postings, 3), eur(postings[::-1])
    yield (paid := ledger.transfer(postings=whole))
    yield ledger.reverse(paid.id)
    first, second, third, fourth = (ledger.transfer(postings=whole, hold_s=60) for _ in range(4))
    yield first
    yield (captured := ledger.capture(first.id))
    yield ledger.reverse(captured.id, postings=eur(postings[::-1], -1))
    yield ledger.void(second.id)
    yield ledger.increase(third.id, postings=part)
    yield ledger.void(third.id, postings=part)
    yield ledger.capture(third.id, postings=part, final=False)
    ledger.advance(seconds=60)
    yield next(ledger.follow_ups(fourth.id))


def shuffled(seed):
    """Return a sale with a second payer, and with postings that cancel each other."""
    postings = [*SALE, ("promo", -2), ("shop", 2), ("shop", -4), ("ada", 4)]
    return Random(seed).sample(postings, len(postings))


@pytest.mark.parametrize("postings", [SALE, *map(shuffled, range(3))])
def test_every_operation_discloses_only_the_requested_account(ledger, postings):
    with ledger.client(may=["read"], users=["shop", "ada"]) as scoped:
        for transfer in every_operation(ledger, postings):
            for reader in (ledger, scoped):
                assert set() == disclosed(reader, transfer.id), transfer.kind
                assert {"ada"} == disclosed(reader, transfer.id, account="ada"), transfer.kind


def test_amount_of_a_refund_is_proved_by_its_account_or_by_its_original(ledger):
    paid = ledger.transfer("ada", "shop", "10", "EUR")
    full = ledger.reverse(paid.id)
    (amount,) = ledger.decision_proof(full.id, account="ada").net_amounts
    assert ("ada", 10) == (amount.account, amount.amount)
    original = ledger.decision_proof(ledger.decision_proof(full.id).operation["original"])
    assert {"ada": -10, "shop": 10} == {net.account: net.amount for net in original.net_amounts}
    part = ledger.reverse(ledger.transfer("ada", "shop", "10", "EUR").id, amount="4")
    proved = ledger.decision_proof(part.id)
    assert {"ada": 4, "shop": -4} == {net.account: net.amount for net in proved.net_amounts}


def test_decline_discloses_funds_only_on_request(ledger):
    paid = ledger.transfer("ada", "shop", "10", "EUR")
    ledger.transfer("shop", "bank", "7005", "EUR")
    subsidized = eur([("ada", -1), ("promo", -9000), ("shop", 9001)])
    for short, decline in [
        ("ada", declined(ledger.transfer, postings=eur(SALE[::-1], 1000))),
        ("ada", declined(ledger.transfer, ["ada"], "shop", "9000", "EUR")),
        ("promo", declined(ledger.transfer, postings=subsidized)),
        ("shop", declined(ledger.reverse, paid.id)),
    ]:
        assert {short} == disclosed(ledger, decline, account=short)
        assert set() == disclosed(ledger, decline)
    assert set() == disclosed(ledger, declined(ledger.capture, "unknown"))
    assert set() == disclosed(ledger, declined(ledger.reverse, "itself", id="itself"))


def test_other_operations_disclose_no_account(ledger):
    ledger.open_account("new", currency="EUR", id="open")
    ledger.update_account("new", floor="-1", id="update")
    ledger.lock_period("2020-01-01", id="lock")
    for name in ("open", "update", "lock"):
        assert set() == disclosed(ledger, name)


def test_declined_record_still_discloses_its_newest_record(ledger):
    record = {"user_id": "ada", "kind": "note", "payload": 1}
    first = ledger.record_transaction(**record)
    decline = declined(ledger.record_transaction, **record, if_last=None)
    assert {"last": str(first.id)} == ledger.decision_proof(decline, allow=OUTCOMES).facts


def test_proof_without_a_balance_still_proves_the_payment(ledger):
    for amount in ({"amount": "5"}, {"up_to": "5"}):
        top_up = ledger.transfer("bank", "ada", currency="EUR", **amount)
        proved = ledger.decision_proof(top_up.id)
        paid = verify_payment(proved.document, "ada", "5", "EUR", cluster_id=proved.cluster_id)
        assert (top_up.id, None) == (str(paid.id), paid.state)


def test_commands_name_the_disclosed_balance(served, command, tmp_path):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        ledger.transfer(postings=eur([(shop, 5), (ada, -5)]), id="sale")
        ledger.reverse(ledger.transfer(ada, shop, "1", "EUR").id, id="refund")
        bounds = {ada: {"min": "1"}}
        ledger.transfer(shop, ada, currency="EUR", up_to="all", if_available=bounds, id="payout")
    for option, account in {"": None, f"--account {shop}": shop}.items():
        text = f"discloses the balance of {account}." if account else "no account's balance."
        file = tmp_path / f"{account}.json"
        assert text in command(f"proof get sale {option} --out {file}").stdout
        assert text in command(f"proof get sale {option} --json").stderr
        verify = f"proof verify {file} {trusting(file)}"
        assert text in command(verify).stdout
        assert account == command(f"{verify} --json").document["discloses"]
    caveats = f"can reveal a balance. Its conditions reveal bounds on the balance of {ada}."
    assert caveats in command("proof get payout").stdout
    assert "add the proof of the original" in command("proof get refund").stdout


SECRET = "Oncology clinic"
REQUESTS = {
    "route": ["proofs/{ada}:top-up/decision", "accounts/{ada}/proof?by=date&to=2020-03-31"],
    "command": [
        "proof get {ada}:top-up --out",
        "balance {ada} --proof",
        "balance {ada} --at 2020-03-31 --by date --proof",
        "statement {ada} --from 2020-03-01 --to 2020-03-31 --proof",
    ],
    "python": [
        lambda ledger, ada: ledger.decision_proof(f"{ada}:top-up"),
        lambda ledger, ada: ledger.balance_proof(ada),
        lambda ledger, ada: ledger.balance_proof(ada, at="2020-03-31", by="date"),
        lambda ledger, ada: ledger.statement_proof(ada, until="2020-03-31", by="date"),
    ],
}
WHOLE_HISTORY = {
    "route": "accounts/{ada}/proof?by=date&to=2020-03-31&short=false",
    "command": "balance {ada} --at 2020-03-31 --whole-history --proof",
    "python": lambda ledger, ada: ledger.balance_proof(ada, by="date", short=False),
}


@pytest.mark.parametrize("interface", REQUESTS)
def test_default_proof_has_no_other_memo_or_balance(served, command, tmp_path, interface):
    bank, ada, shop = served.open()

    def fetch(request):
        if interface == "python":
            return request(ledger, ada).document.decode()
        if interface == "route":
            url = f"{served.url}/api/v1/ledger/{request.format(ada=ada)}"
            response = httpx.get(url, headers=bearer(served.tokens["admin"]), trust_env=False)
            return response.raise_for_status().text
        file = tmp_path / "proof"
        file.unlink(missing_ok=True)
        command(f"{request.format(ada=ada)} {file}")
        return file.read_text()

    with served.ledger() as ledger:
        ledger.transfer(bank, ada, "50", "EUR", id=f"{ada}:top-up", date="2020-03-02")
        ledger.transfer(ada, shop, "1", "EUR", memo=SECRET, date="2020-06-01")
        payment, *of_ada = map(fetch, REQUESTS[interface])
        assert SECRET.encode().hex() in fetch(WHOLE_HISTORY[interface])
    assert set() == owners_in(payment)
    for text in of_ada:
        assert owners_in(text) <= {ada}
        assert SECRET.encode().hex() not in text


def owners_in(text):
    """Return the accounts whose results are anywhere in a proof."""
    lists = map(json.loads, re.findall(r'"results":(\[.*?\])', text))
    results = [decode_result(bytes.fromhex(part)) for parts in lists for part in parts]
    return set(map(owner_of, results)) - {None}
