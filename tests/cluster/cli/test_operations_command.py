"""`bitnexus operations` against a real cluster."""

import json

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.node.books_stage import pay
from tests.node.cli_stage import run


@pytest.fixture
def order(served, tmp_path):
    """Write a file that pays a shop twice, and return its path and the shop's balance so far."""
    _, ada, shop = served.open()

    def write(amount, encoding="utf-8", **options):
        payments = pay(ada, shop, "1", id=f"{ada}:order"), pay(ada, shop, amount)
        body = {"operations": [{"transfer": one} for one in payments], **options}
        (file := tmp_path / "order.json").write_text(json.dumps(body), encoding=encoding)
        return file

    with served.ledger() as ledger:
        yield write, lambda: ledger.account(shop).balance


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_group_is_previewed_and_recorded_once(command, order, encoding):
    write, balance = order
    preview = command(f"operations {write('100', atomic=True)} --dry-run", 29)
    assert "insufficient funds (99.00 available in account " in preview.stdout
    assert "Nothing was recorded" in preview.stdout
    file = write("2", encoding, atomic=True)
    first, again = (json.loads(command(f"operations {file} --json").stdout) for _ in range(2))
    assert (first, balance()) == (again, 3)


def test_a_dash_reads_standard_input(served, order):
    write, balance = order
    environment = {"BITNEXUS_NODES": served.url, "BITNEXUS_TOKEN": served.tokens["admin"]}
    result = run("operations", "-", env=environment, stdin=write("2", "utf-8-sig").read_bytes())
    assert (0, 3) == (result.code, balance())


def test_a_batch_reports_each_failure(command, order):
    write, balance = order
    assert "declined: 1 of 2 operations\n" == command(f"operations {write('100')}", 29).stderr
    assert "failed" in command(f"operations {write('1')}", ExitCode.NOT_ALLOWED, "eve").stdout
    assert (
        "$.operations[1].transfer.amount"
        in command(f"operations {write('x')}", ExitCode.INPUT).stderr
    )
    assert balance() == 1


def test_a_batch_decides_its_groups_in_order(served, command, tmp_path):
    _, ada, shop = served.open()

    def group(name, amount):
        payments = pay(ada, shop, "1", id=f"{ada}:{name}"), pay(ada, shop, amount)
        return [{"transfer": payment} for payment in payments]

    items = [{"atomic": group("a", "60")}, {"atomic": group("b", "60")}]
    body = {"operations": items, "groups": [group("c", "38")]}
    (file := tmp_path / "journal.json").write_text(json.dumps(body))
    for option in ("--dry-run", "", ""):
        results = json.loads(command(f"operations {file} --json {option}", 29).stdout)["results"]
        assert ["posted", "declined", "posted"] == [result["status"] for result in results[1::2]]


def test_a_group_is_prepared_signed_and_submitted(command, order, tmp_path):
    write, balance = order
    key, prepared = tmp_path / "key.pem", tmp_path / "prepared.json"
    command(f"key new {key}")
    command(f"operations {write('2')} --prepare {prepared}", ExitCode.USAGE)
    command(f"operations {write('2', atomic=True)} --prepare {prepared}")
    assert "atomic group of 2" in command(f"prepared sign {prepared} {key} --yes").stdout
    assert balance() == 0
    assert command(f"prepared submit {prepared}").stdout.count("posted") == 2
    assert balance() == 3


def test_a_replayed_batch_warns_that_its_hold_has_ended(served, command, tmp_path):
    _, ada, shop = served.open()
    hold = {"id": ada, "from": ada, "to": shop, "amount": "5", "currency": "EUR", "hold_s": 600}
    file = tmp_path / "batch.json"
    file.write_text(json.dumps({"atomic": False, "operations": [{"transfer": hold}]}))
    line = f"operations {file}"
    first, repeat = (command(line, token=token) for token in ("pay", "admin"))
    assert "" == first.stderr
    assert f"0  {ada} " in first.stdout
    assert repeat.stderr.startswith("note: 1 of 1 operation had been recorded earlier")
    assert "warning" not in repeat.stderr
    command(f"void {ada}")
    assert "its status is now voided" in command(line).stderr
    assert "may be outdated" in command(line, token="pay").stderr
