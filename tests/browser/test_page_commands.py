"""Every command that the explorer shows succeeds."""

import re
from concurrent.futures import ThreadPoolExecutor

import pytest
from playwright.sync_api import expect

from bitnexus import DeclinedError, FileSigner
from bitnexus.node.api.handlers.explorer import WEB_DIRECTORY
from tests.browser.books_page import verify

WRITTEN_COMMAND = re.compile(r"bitnexus ([a-z]+ [^<`\"]+|[a-z]+(?=[<`\"]))")
"""A command in the source of a page. It ends with its element or its quotation."""


@pytest.fixture
def command(command):
    """Run the commands on another thread, because Playwright has this thread's event loop."""
    with ThreadPoolExecutor(1) as thread:
        yield lambda line: thread.submit(command, line).result()


@pytest.fixture
def visit(page, served, tmp_path, monkeypatch):
    """Open a view. The working directory is that of the downloads."""
    monkeypatch.chdir(tmp_path)
    page.add_init_script(f"sessionStorage.setItem('bitnexus-token', '{served.tokens['admin']}')")
    return lambda address: page.goto(f"{served.url}#{address}")


def verify_offline(page, command):
    page.get_by_text("Verify offline").click()
    with page.expect_download() as saved:
        page.get_by_role("button", name="Download proof").dispatch_event("click")
    saved.value.save_as(saved.value.suggested_filename)
    line = page.locator(".proof pre").inner_text()
    command(line.removeprefix("bitnexus "))
    return line


def test_offline_command_accepts_each_proof(page, served, visit, command):
    _, ada, shop = served.open()
    with served.ledger() as ledger:
        paid = ledger.transfer(ada, shop, "5", "EUR")
        hold = ledger.transfer(ada, shop, "5", "EUR", hold_s=600)
        transfers = [hold, ledger.increase(hold.id, amount="1"), ledger.void(hold.id, amount="1")]
        transfers += [ledger.capture(hold.id), ledger.reverse(paid.id)]
        ledger.update_account(shop, floor="5")
        transfers.append(ledger.transfer(shop, ada, currency="EUR", up_to="1", at_least="0"))
        with pytest.raises(DeclinedError) as declined:
            ledger.transfer(ada, shop, "500", "EUR")
        record = ledger.record_transaction(user_id=ada, kind="note", payload={})
    visit(f"transfer/{paid.id}")
    page.get_by_label("Require a majority").check()
    expect(verify(page)).to_contain_text("The proof is valid")
    line = verify_offline(page, command)
    assert "--majority" in line
    assert "--allow" not in line, "the command for a payment must accept only a payment"
    for transfer in (*transfers, declined.value):
        visit(f"transfer/{transfer.id}")
        expect(page.locator(".facts")).to_contain_text(f"Id{transfer.id}")
        verify_offline(page, command)
    visit(f"transaction/{record.id}")
    expect(page.get_by_role("heading", name="Payload")).to_be_visible()
    verify_offline(page, command)
    for view, noun in (("account", "balance"), ("account-statement", "statement")):
        visit(f"{view}/{ada}")
        page.get_by_role("button", name=f"Verify {noun}").click()
        expect(page.get_by_text("The proof is valid")).to_be_visible()
        verify_offline(page, command)


def test_each_written_command_succeeds(page, served, visit, command, tmp_path):
    bank, ada, shop = served.open()
    with served.ledger() as ledger:
        ledger.upgrade_chain()
        ledger.record_transaction(user_id=ada, kind="note", payload={})
        paid = ledger.transfer(ada, shop, "5", "EUR")
    FileSigner.create(tmp_path / "key.pem")
    command(f"proof get {paid.id} --out proof")
    visit(f"account-statement/{ada}")
    (tmp_path / "head").write_text(page.locator(".paper pre").inner_text())
    cluster_id = page.locator(".paper footer code").first.inner_text()
    visit("chain")
    page.get_by_label("Verify a saved head").set_input_files(tmp_path / "head")
    expect(page.get_by_text("no block in the saved head has changed")).to_be_visible()
    words = {"FROM": bank, "TO": shop, "AMOUNT": "1", "CURRENCY": "EUR", "KEYFILE": "key.pem"}
    words |= {"USER": ada, "NAME": "newcomer", "ID": cluster_id}
    sources = (path for path in WEB_DIRECTORY.iterdir() if path.suffix in {".js", ".html"})
    text = "".join(path.read_text() for path in sources if path.name != "proof_check.js")
    lines = {re.sub(r"\$\{.*", "ID", line) for line in WRITTEN_COMMAND.findall(text)}
    assert {"head", "proof", "statement", "token", "totals", "transfer"} <= {
        line.split()[0] for line in lines
    }
    for line in sorted(lines):
        words["FILE"] = "checker.html" if "checker" in line else line.split()[0]
        command(" ".join(words.get(word, word) for word in line.split()))
