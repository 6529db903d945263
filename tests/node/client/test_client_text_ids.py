"""Text ids in the clients, in prepared files and on the command line, with scoped tokens."""

import json
import os
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from bitnexus import (
    ConflictError,
    InvalidContentError,
    NewTransfer,
    Prepared,
    UsageError,
    id_to_uuid,
)
from bitnexus.cluster.errors import ExitCode
from bitnexus.node.protocol.input import identifiers
from bitnexus.testing import MemoryLedger
from tests.support.subprocesses import run_captured


def test_every_write_and_read_of_a_scoped_client_takes_a_text_id(served):
    _, ada, shop = served.open()
    with served.ledger("ada") as payer, served.ledger("shop") as payee:
        payer.open_account(f"{ada}:tips", currency="EUR", id=f"{ada}:open")
        payer.update_account(f"{ada}:tips", closed=True, id=f"{ada}:close")
        hold = payer.transfer(ada, shop, "50", "EUR", hold_s=600, id=f"{ada}:stay")
        new = NewTransfer(source=ada, target=shop, amount="1", currency="EUR", hold_s=600, id=ada)
        assert payer.transfers([new]) == payer.transfers([new])
        payee.void(ada, id=f"{shop}:void")
        payee.capture(f"{ada}:stay", amount="20", id=f"{shop}:night")
        refund = payee.reverse(f"{shop}:night", id=f"{shop}:refund")
        assert str(id_to_uuid(f"{ada}:stay")) == hold.id == payer.get_transfer(f"{ada}:stay").id
        assert refund.id == str(payee.decision_proof(f"{shop}:refund").id)
        assert "committed" == payer.receipt(f"{ada}:close").status
        with pytest.raises(ConflictError):
            payer.transfer(ada, shop, "1", "EUR", id=f"{ada}:open")
        with pytest.raises(InvalidContentError, match="id: "):
            payer.update_account(ada, closed=False, id=f"{ada}:both", key="k")
        with pytest.raises(TypeError, match="transaction_id"):
            payer.transfer(ada, shop, "1", "EUR", transaction_id=f"{ada}:old")
        with pytest.raises(TypeError, match="transaction_id"):
            payer.reverse(f"{ada}:open", transaction_id=f"{ada}:old")


def test_a_prepared_file_carries_the_text(served):
    _, ada, shop = served.open()
    with served.ledger("ada") as ledger:
        text = ledger.prepare(ledger.transfer, ada, shop, "5", "EUR", id=f"{ada}:\x1b7").to_json()
        file, prepared = json.loads(text), Prepared.from_json(text)
        assert ("bitnexus-prepared/2", f"{ada}:\x1b7") == (file["format"], file["request"]["id"])
        assert f"text id     '{ada}:\\x1b7'" in prepared.describe().splitlines()
        assert prepared == replace(prepared, text_id=None).merge(prepared)
        with pytest.raises(UsageError, match="does not belong"):
            replace(prepared, text_id="another")
        assert prepared.id == ledger.submit_prepared(prepared).id


def test_commands_take_a_text_id(served, command):
    _, ada, shop = served.open()
    paid = command(f"transfer {ada} {shop} 5 EUR --id {ada}:1 --json", token="ada").document
    assert paid["id"] == command(f"transfer {ada}:1 --json").document["id"]
    assert paid["id"] == command(f"reverse {ada}:1 --json").document["original"]
    for name in ("receipt", "proof"):
        assert paid["id"] in command(f"{name} {ada}:1").stdout
    assert "verify" in command("proof verfy file", ExitCode.USAGE).stderr


ODD = "20260301-7700123412341234-101-23456"
STANDARD = "20260301-7700-1234-1234-123410123456"


@pytest.fixture
def log(caplog, monkeypatch):
    monkeypatch.setattr(identifiers, "_warned_ids", set())
    return caplog


def test_only_unusual_spellings_of_a_uuid_cause_a_warning(log):
    usual = [STANDARD, f"{{{STANDARD}}}", f"urn:uuid:{STANDARD}", "Ab" * 16, f"order-{ODD}", "1-2"]
    for text in usual:
        identifiers.warn_if_ambiguous(text)
    assert [] == log.messages
    odd = [ODD, f"{STANDARD}-", f"{STANDARD}}}", "\u0661" * 32]
    odd += [start + "1" * 30 for start in ("1_", "0x", "+1", " 1")]
    for text in odd * 2:
        identifiers.warn_if_ambiguous(text)
    assert odd == [record.args[0] for record in log.records]
    for number in range(100):
        identifiers.warn_if_ambiguous(f"1-{number:031}")
    assert 10 == len(log.messages)


def pay_in_group(ledger, text):
    with ledger.atomic() as group:
        group.transfer("bank", "ada", "3", "EUR", id=text)
    return group.results[0]


@pytest.mark.parametrize(
    "write",
    [
        lambda ledger, text: ledger.transfer("bank", "ada", "3", "EUR", id=text),
        lambda ledger, text: ledger.transfers(
            [NewTransfer(source="bank", target="ada", amount="3", currency="EUR", id=text)]
        )[0],
        lambda ledger, text: ledger.lock_period("2020-01-01", id=text),
        lambda ledger, text: ledger.record_transaction(
            user_id="ada", kind="note", payload=1, transaction_id=text
        ),
        pay_in_group,
    ],
)
def test_an_ambiguous_id_causes_a_warning_and_keeps_its_meaning(log, write):
    with MemoryLedger() as ledger:
        for name in ("bank", "ada"):
            ledger.open_account(name, currency="EUR", floor=None)
        assert write(ledger, STANDARD) == write(ledger, ODD)
    (message,) = log.messages
    assert f"'{ODD}' is read as the UUID {STANDARD}" in message


def test_a_command_warns_about_an_ambiguous_id_on_standard_error(served):
    _, ada, shop = served.open()
    line = f"transfer {ada} {shop} 5 EUR --id {ODD} --json"
    done = run_captured(
        [Path(sys.executable).with_name("bitnexus"), *line.split()],
        env=os.environ | {"BITNEXUS_NODES": served.url, "BITNEXUS_TOKEN": served.tokens["admin"]},
        check=True,
    )
    assert STANDARD == json.loads(done.stdout)["id"]
    assert 1 == done.stderr.count("is read as the UUID")
