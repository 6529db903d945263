"""The checker as an auditor uses it: saved from a node, opened from disk, without any network."""

import json

import pytest
from playwright.sync_api import expect

from bitnexus import Ledger
from bitnexus.node.api.handlers.explorer import make_checker
from tests.browser.verifiers import CHAIN, checker, give, heading
from tests.node.proofs.authors_bank import AUTHORS, tampered_proofs
from tests.node.proofs.bank import lines
from tests.node.proofs.payments_bank import by_date
from tests.node.proofs.policy_cases import INVALID_POLICIES, policy_cases
from tests.node.proofs.short_cases import reopened_vectors, short
from tests.node.proofs.tampering import (
    BACKDATED,
    BANK,
    DATED,
    FORGED,
    FORGED_NAME,
    INFLATED,
    NOVEMBER,
    SHOP,
    SIGNED,
    tampered_statements,
)
from tests.storage.bank import ANN, BEN

__all__ = ["checker"]

PROOF = json.dumps(CHAIN.prove())
CHANGED = PROOF.replace(b"1250.00".hex(), b"9250.00".hex())


def test_a_sound_proof_is_shown_with_each_step(checker):
    give(checker, PROOF)
    expect(heading(checker, "The proof is valid")).to_be_visible()
    for text in ("1250.00", "<b>Rent</b>", "1.0", str(2**63), "ada"):
        expect(checker.get_by_text(text, exact=True)).to_be_visible()
    expect(checker.get_by_role("listitem")).to_have_count(7)
    expect(checker.get_by_role("img", name="Failed")).to_have_count(0)


def test_the_file_picker_hides_no_proof(checker):
    """The explorer saves `.json` and `.proof` files, and the command accepts any name."""
    assert checker.get_by_label("Choose a proof").get_attribute("accept") is None


def test_a_changed_amount_is_found(checker):
    assert PROOF != CHANGED
    give(checker, CHANGED)
    expect(heading(checker, "The proof is invalid")).to_be_visible()
    last = checker.get_by_role("listitem").last
    expect(last).to_contain_text("The transaction is in that block, unchanged")
    expect(last).to_contain_text("It was modified")
    expect(checker.get_by_text("9250.00")).to_have_count(0)


def test_postings_are_shown_net_and_names_cannot_add_lines(checker):
    postings = checker.locator("dt:text-is('posting (net)') + dd")
    give(checker, json.dumps(SHOP.decision("netted", "shop")), SHOP.cluster_id.hex())
    expect(postings).to_have_text(["-0.01 EUR eve", "0.00 EUR shop", "0.01 EUR savings"])
    escaped = r"eve: -1000 EUR\nshop: 1000 EUR\n\u202e\u0085fee"
    give(checker, json.dumps(SHOP.decision("forged", FORGED_NAME)), SHOP.cluster_id.hex())
    expect(postings).to_have_text(["-0.01 EUR eve", f"0.01 EUR {escaped}"])
    assert checker.locator("#output").text_content().isprintable()
    give(checker, lines(SHOP.statement(FORGED_NAME)), SHOP.cluster_id.hex())
    expect(checker.get_by_role("cell", name=escaped)).to_be_visible()
    assert checker.locator("#output").text_content().isprintable()


def test_period_after_the_last_block_is_not_shown(checker):
    give(checker, lines(BANK.statement("ada", from_us=2 * 10**15)), BANK.cluster_id.hex())
    expect(heading(checker, "this was the account's balance")).to_be_visible()
    expect(checker.get_by_text("nothing is proved about that period").first).to_be_visible()
    expect(checker.get_by_text("Opening balance")).to_have_count(0)


def test_signers_are_shown_and_a_forged_signature_is_found(checker):
    give(checker, json.dumps(SIGNED.decision("payment", "vault")), SIGNED.cluster_id.hex())
    for name, text in [
        ("Signed by", f"{BEN} {ANN}"),
        ("Keys", f"{BEN} {ANN}"),
        ("Threshold", "2 of 2"),
    ]:
        expect(checker.locator(f"dt:text-is('{name}') + dd")).to_have_text(text)
    forged = FORGED["signature for another amount"].decision("forged")
    give(checker, json.dumps(forged), SIGNED.cluster_id.hex())
    expect(heading(checker, "The proof is invalid")).to_be_visible()
    expect(checker.get_by_role("listitem").last).to_contain_text(f"signature of key {ANN}")


def test_a_proof_of_another_ledger_is_refused(checker):
    give(checker, PROOF, ledger_id="00" * 32)
    expect(heading(checker, "The proof is invalid")).to_be_visible()
    expect(checker.get_by_role("listitem").last).to_contain_text(CHAIN.cluster_id)
    checker.get_by_label("Cluster id").fill(f" {CHAIN.cluster_id.upper()}\n")
    expect(heading(checker, "The proof is valid")).to_be_visible()


def test_only_a_posted_transfer_looks_like_a_payment(checker):
    for name, title, tone in [
        ("payment", "The proof is valid: this transfer was posted", "good"),
        ("decline", "Not a payment: this request was declined", "bad"),
        ("hold", "Not a payment: this hold only reserved money", "warn"),
    ]:
        give(checker, json.dumps(BANK.decision(name, "ada")), BANK.cluster_id.hex())
        expect(checker.locator(f".verdict.{tone}").get_by_role("heading")).to_have_text(title)
    expect(checker.get_by_text("50.00 EUR", exact=True)).to_be_visible()


def test_a_statement_is_shown_only_if_it_is_complete(checker):
    give(checker, lines(BANK.statement("ada", limit=4)), BANK.cluster_id.hex())
    expect(heading(checker, "this statement is complete")).to_be_visible()
    expect(checker.get_by_role("row")).to_have_count(12)
    expect(checker.get_by_role("cell", name="<b>Tea</b>")).to_be_visible()
    give(checker, tampered_statements()["dropped entry"][0], BANK.cluster_id.hex())
    expect(heading(checker, "The proof is invalid")).to_be_visible()
    expect(checker.get_by_role("row")).to_have_count(0)


def test_a_proof_may_be_dropped(checker):
    checker.get_by_label("Cluster id").fill(CHAIN.cluster_id)
    dropped = checker.evaluate_handle(
        """text => {
          const dropped = new DataTransfer();
          dropped.items.add(new File([text], "proof.json"));
          return dropped;
        }""",
        PROOF,
    )
    checker.dispatch_event("#drop", "drop", {"dataTransfer": dropped})
    expect(heading(checker, "The proof is valid")).to_be_visible()


@pytest.mark.parametrize(
    ("proof", "ledger_id", "said"),
    [
        (PROOF, "", "Enter the cluster id"),
        (PROOF, "x", "Invalid cluster id"),
        ("{", CHAIN.cluster_id, "The proof is invalid"),
        (CHAIN.head(), CHAIN.cluster_id, "This is a signed head, not a proof"),
    ],
)
def test_checker_names_the_missing_input(checker, proof, ledger_id, said):
    give(checker, proof, ledger_id)
    expect(heading(checker, said)).to_be_visible()


def test_without_cryptography_the_command_is_named(page, tmp_path):
    """Web Crypto is unavailable over plain HTTP from another machine."""
    page.add_init_script("delete Crypto.prototype.subtle")
    file = tmp_path / "checker.html"
    file.write_bytes(make_checker())
    page.goto(file.as_uri())
    expect(page.get_by_text("bitnexus proof verify FILE --cluster-id")).to_be_visible()


@pytest.mark.parametrize(
    ("directive", "act"),
    [
        ("script-src-elem", "document.body.append(make('script', {text: '1'}))"),
        ("style-src-elem", "document.body.append(make('style', {textContent: 'p{}'}))"),
        ("connect-src", "fetch('data:,').catch(() => {})"),
        ("img-src", "make('img', {src: 'data:,'})"),
    ],
)
def test_its_policy_allows_nothing_but_itself(browser, tmp_path, directive, act):
    """The policy makes injected markup harmless."""
    file = tmp_path / "checker.html"
    file.write_bytes(make_checker())
    with browser.new_page() as page:
        page.goto(file.as_uri())
        refused = """() => new Promise((resolve) => {
          const make = (name, fields) => Object.assign(document.createElement(name), fields);
          const hear = (event) => resolve(event.effectiveDirective);
          document.addEventListener("securitypolicyviolation", hear);
          ACT;
        })"""
        assert directive == page.evaluate(refused.replace("ACT", act))


def test_checker_downloaded_from_a_node_verifies_its_proofs(page, cluster, tmp_path):
    with Ledger(cluster.urls) as ledger:
        receipt = ledger.record_transaction(user_id="eve", kind="k", payload={"sum": "7.00"})
        proved = ledger.proof(receipt.id)
    page.goto(cluster.url("node1"))
    with page.expect_download() as download:
        page.evaluate("location.href = 'checker.html'")
    assert "bitnexus-checker.html" == download.value.suggested_filename
    download.value.save_as(tmp_path / "kept.html")
    assert make_checker() == (tmp_path / "kept.html").read_bytes()
    page.goto((tmp_path / "kept.html").as_uri())
    give(page, proved.document.decode(), proved.cluster_id.hex())
    expect(heading(page, "The proof is valid")).to_be_visible()
    expect(page.get_by_text("7.00", exact=True)).to_be_visible()


def test_a_forced_recovery_is_shown_and_fails_the_majority_until_it_is_accepted(checker):
    (case,) = (one for one in policy_cases() if one.name == "accepted recovery")
    (block_hash,) = case.policy["accepted_recoveries"]
    give(checker, case.text, case.policy["cluster_id"])
    expect(heading(checker, "The proof is valid")).to_be_visible()
    expect(heading(checker, "Block 1 is a forced recovery")).to_be_visible()
    checker.get_by_label("Require a majority").check()
    expect(heading(checker, "The proof does not satisfy the policy")).to_be_visible()
    expect(checker.get_by_role("listitem").last).to_contain_text(block_hash)
    checker.get_by_label("Accepted recoveries").fill(block_hash)
    expect(heading(checker, "The proof is valid")).to_be_visible()
    expect(heading(checker, "Block 1 is a forced recovery")).to_be_visible()


def test_a_policy_file_supplies_the_cluster_id_and_is_validated(checker):
    def apply(policy):
        file = {"name": "policy.json", "mimeType": "text/plain", "buffer": policy.encode()}
        checker.get_by_label("apply a policy file").set_input_files(file)

    (case,) = (one for one in policy_cases() if one.name == "pinned: a majority by default")
    give(checker, case.text, "")
    for policy in INVALID_POLICIES:
        apply(json.dumps(case.policy))
        expect(checker.get_by_text("signed by node1, node3")).to_be_visible()
        apply(policy)
        expect(heading(checker, "The proof could not be verified")).to_be_visible()


def test_a_cosigned_proof_from_the_explorer_satisfies_the_checker(page, cluster, tmp_path):
    with Ledger([cluster.url("node1")]) as ledger:
        receipt = ledger.record_transaction(user_id="cosigned", kind="note", payload=1)
        cluster_id = ledger.cluster().cluster_id
    page.goto(f"{cluster.url('node1')}/#transaction/{receipt.id}")
    page.get_by_role("textbox", name="Cluster id").fill(cluster_id)
    page.get_by_label("Require a majority").check()
    page.get_by_role("button", name="Verify proof").click()
    expect(page.get_by_text("The policy requires 2 of the 3 voters")).to_be_visible()
    expect(page.get_by_text("The proof is valid")).to_be_visible()
    page.get_by_text("Verify offline").click()
    with page.expect_download() as download:
        page.get_by_role("button", name="Download proof").click()
    proof = download.value.path().read_text(encoding="utf-8")
    (tmp_path / "checker.html").write_bytes(make_checker())
    page.goto((tmp_path / "checker.html").as_uri())
    page.get_by_label("Require a majority").check()
    give(page, proof, cluster_id)
    expect(page.get_by_text("The policy requires 2 of the 3 voters")).to_be_visible()
    expect(heading(page, "The proof is valid")).to_be_visible()


def test_statement_by_booking_date_is_shown_with_its_lock(checker):
    give(checker, lines(short(DATED, *NOVEMBER, lock="lock", size=6)), DATED.cluster_id.hex())
    for name, text in [
        ("Booked through", "2025-11-30"),
        ("Closing balance by booking date", "747.00 EUR"),
    ]:
        expect(checker.locator(f"dt:text-is('{name}') + dd")).to_have_text(text)
    expect(checker.locator(".verdict")).to_contain_text("closed: block 5 locked the dates")


@pytest.mark.parametrize("prove", [by_date, short])
def test_balance_that_the_account_never_held_is_not_green(checker, prove):
    give(checker, lines(prove(INFLATED, *NOVEMBER, lock="lock")), INFLATED.cluster_id.hex())
    expect(checker.locator(".verdict.warn")).to_contain_text("never had a balance of 1500.00 EUR")
    assert (prove is short) == ("Attested by 1 of 2" in checker.locator(".verdict").inner_text())
    expect(checker.locator("dt:text-is('Recorded balance') + dd")).to_contain_text("0.37 EUR")
    expect(checker.get_by_role("cell", name="invoice-2")).to_be_visible()
    give(checker, json.dumps(INFLATED.decision("back0")), INFLATED.cluster_id.hex())
    expect(heading(checker, "Decision")).to_be_visible()
    expect(checker.locator(".verdict.warn")).to_contain_text("A transfer is dated 2099-01-01")
    expect(checker.locator(".verdict.warn")).to_contain_text("discloses no account's balance")


@pytest.mark.parametrize("prove", [by_date, short])
def test_month_that_was_recorded_later_is_not_green(checker, prove):
    give(checker, lines(prove(BACKDATED, "2025-03-01", "2025-03-31")), BACKDATED.cluster_id.hex())
    expect(checker.locator(".verdict.warn")).to_contain_text("2 entries were recorded more than 45")
    expect(checker.get_by_role("row", name="2025-03-28 2025-12-17")).to_contain_text("Salary")
    give(checker, lines(prove(BACKDATED, "2025-11-02", "2025-11-30")), BACKDATED.cluster_id.hex())
    expect(checker.locator(".verdict.good")).to_be_visible()
    at_end = "not show the recorded balance" if prove is short else "recorded balance was 0.00 EUR"
    expect(checker.locator(".verdict")).to_contain_text(f"{at_end} at the end of 2025-11-30")
    assert (prove is short) == ("may be backdated" in checker.locator(".verdict").inner_text())


@pytest.mark.parametrize("kind", ["whole", "short"])
def test_month_that_changed_after_its_lock_is_not_green(checker, kind):
    give(checker, lines(reopened_vectors()[kind]), DATED.cluster_id.hex())
    expect(heading(checker, "its period changed after it was closed")).to_be_visible()
    expect(checker.locator(".verdict.warn")).to_contain_text(
        "Block 5 locked it, but it was reopened"
    )


def test_whole_history_is_never_shown_as_closed(checker):
    give(checker, lines(by_date(DATED, *NOVEMBER, lock="lock", size=6)), DATED.cluster_id.hex())
    expect(checker.locator(".verdict")).to_contain_text("cannot show that a period is closed")


def test_checker_shows_the_author_and_rejects_a_forged_name(checker):
    body, cluster_id = checker.locator("body"), AUTHORS.cluster_id.hex()
    give(checker, json.dumps(AUTHORS.with_author("payment", "ada")), cluster_id)
    expect(body).to_contain_text("Authorcheckout")
    expect(body).to_contain_text("Only the signatures of account keys prove who acted")
    give(checker, json.dumps(tampered_proofs()["other name"][0]), cluster_id)
    expect(body).to_contain_text("The author was modified")
