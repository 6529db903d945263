"""Every command that moves money leaves an author, which `journal --audit-log` reports."""

import re
from pathlib import Path

import pytest

from tests.node.books_thread import command, node_log, served

__all__ = ["command", "node_log", "served"]
pytestmark = pytest.mark.cluster


def test_commands_and_imports_have_an_author(command, served, node_log, monkeypatch):
    monkeypatch.chdir(node_log.parent)
    bank, ada, shop = served.open()  # with a payment by an application
    Path("rows.csv").write_text(f"date,from,to,amount,currency\n2025-01-02,{bank},{ada},1,EUR\n")
    command("import rows.csv")
    for token in ("pay", "teller"):
        command(f"transfer {ada} {shop} 2 EUR --id once", token=token)
    command(f"transfer {ada} {shop} 3 EUR --prepare request.json")
    command("prepared submit request.json", token="teller")
    with served.ledger() as application, served.ledger("ada", audit=True) as desk:
        hold = application.transfer(ada, shop, "4", "EUR", hold_s=600)
        desk.transfer(ada, shop, "5", "EUR")
    command(f"capture {hold.id}", token="shop")
    result = command("journal --audit-log node1.log --audit-log rows.csv")
    authors = re.findall(r"(?m)\* \(.*?(?: author: (\w+))?$", result.stdout)
    assert ["admin", "", "pay", "teller", "ada", "shop"] == authors
    assert "rows.csv has no audit line" in result.stderr


def test_gap_in_a_log_is_reported(command, tmp_path):
    gap = "timestamp=2026-01-02T03:04:05Z level=warning logger=log event=log_lines_dropped count=7"
    (tmp_path / "log").write_text(f'{gap}\nhost bitnexus[1]: {gap}\nevent=other text="{gap}"\n')
    assert "dropped 14 lines" in command(f"journal --audit-log {tmp_path}/log").stderr
