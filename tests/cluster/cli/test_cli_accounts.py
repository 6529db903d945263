"""The commands for accounts and transfers, against a follower of a real cluster."""

import pytest

from bitnexus.cluster.errors import ExitCode
from tests.cluster.cli.tables import cells
from tests.support.own_cluster import trusting


def test_lists_take_a_pattern(served, command):
    _, ada, _ = served.open()
    for name in ("tips", "tips:cash"):
        command(f"account open {ada}:{name} --currency EUR")
    listed = command(f"account list --match '{ada}:*' --json").documents
    assert [f"{ada}:tips"] == [one["account"] for one in listed]
    assert 3 == len(command(f"trial-balance --match '{ada}:**' --json").document["accounts"])
    assert "whole segment" in command("account list --match 'a*'", ExitCode.REFUSED).error


def test_the_list_selects_by_balance_and_metadata(served, command):
    _, ada, _ = served.open()
    command(f"""account open {ada}:a --currency EUR --floor none --metadata '{{"kyc": true}}'""")
    command(f"account open {ada}:b --currency EUR")
    command(f"transfer {ada}:a {ada}:b 5 EUR")
    cases = {
        "--max-balance -0.01": "a",
        "--min-balance 5": "b",
        """--metadata '{"kyc": true}'""": "a",
    }
    for option, name in cases.items():
        assert (
            f"{ada}:{name}" == command(f"account list {ada}: {option} --json").document["account"]
        )
    assert "no matching accounts" in command("account list --min-balance 99999999").stdout
    assert "balance" in command("account list --min-balance 1,5", ExitCode.REFUSED).error
    assert "JSON object" in command("account list --metadata null", ExitCode.USAGE).error


def test_a_decline_is_shown_by_every_command(served, command):
    _, ada, shop = served.open()
    declined = command(f"transfer {ada} {shop} 500 EUR --json", ExitCode.DECLINED)
    facts = declined.document
    assert ("insufficient_funds", "100.00") == (facts["reason"], facts["available"])
    assert (
        f"declined: insufficient funds (100.00 available in account '{ada}')\n" == declined.stderr
    )
    assert declined == command(f"receipt {facts['id']} --json", ExitCode.DECLINED)
    assert ["status", "declined: insufficient funds"] in cells(command(f"transfer {facts['id']}"))
    index = command(f"transfer {facts['id']} --json").document["index"]
    postings = f"{ada} -500.00 EUR, {shop} 500.00 EUR"
    row = ["0", "transfer", "declined: insufficient funds", facts["id"], postings]
    assert row == cells(command(f"block {index}"))[-1]


def test_holds_postings_and_reversals(served, command):
    bank, ada, shop = served.open()
    first, second = (
        command(f"transfer {ada} {shop} 30 EUR --hold 60 --json").document["id"] for _ in range(2)
    )
    assert "100.00 EUR (60.00 held, 40.00 available)\n" == command(f"balance {ada}").stdout
    assert [
        [shop, "25.00", "EUR", "25.00", "0.00"],
        [""],
        ["account", "released", "currency", "balance", "held"],
        [ada, "5.00", "EUR", "75.00", "30.00"],
    ] == cells(command(f"capture {first} --amount 25"))[-4:]
    assert ["status", "voided"] in cells(command(f"void {second}"))
    postings = f"--posting '{ada} -10 EUR' --posting '{shop} 9 EUR' --posting '{bank} 1 EUR'"
    details = f"--memo Tea --reference r-{ada} --date 2026-01-02 --metadata '[1]'"
    command(f"transfer {postings} --if-version {ada}=2", ExitCode.DECLINED)
    paid = command(f"transfer {postings} {details} --if-version {ada}=6 --json").document
    assert ["Tea", "2026-01-02", [1]] == [paid[name] for name in ("memo", "date", "metadata")]
    command(f"reverse {paid['id']} --id {ada}:refund")
    command(f"reverse {paid['id']}", ExitCode.DECLINED)
    found = command(f"transfer --reference r-{ada} --json").documents
    assert ["reversed", "posted"] == [one["status"] for one in found]
    assert "65.00 EUR\n" == command(f"balance {ada} --at {paid['timestamp']}").stdout
    assert "65.00 EUR\n" == command(f"balance {ada} --at-index {paid['index']}").stdout
    rows = cells(command(f"statement {ada} --by time"))
    assert ["100.00", "100.00", "100.00", "75.00", "75.00", "65.00", "75.00"] == [
        row[3] for row in rows[3:-1]
    ]
    assert ["closing balance", "75.00", "0.00"] == rows[-1]
    assert ["sum", "0.00", "EUR"] in cells(command("trial-balance"))
    assert [ada, "75.00", "EUR"] == cells(command(f"trial-balance {ada}"))[1]


def test_the_table_of_a_reference_shows_a_returned_payout(served, command):
    bank, ada, _ = served.open()
    command(f"transfer {ada} {bank} 30 EUR --hold 600 --id {ada}:payout --reference {ada}")
    command(f"capture {ada}:payout --id {ada}:paid --reference bank-7731")
    command(f"reverse {ada}:paid")
    lookup = f"transfer --reference {ada}"
    kinds = [row[1] for row in cells(command(lookup)) if row[0] == "kind"]
    assert ["hold", "capture", "reverse"] == kinds
    assert kinds == [one["kind"] for one in command(f"{lookup} --json --show follow-ups").documents]
    assert "hold" == command(f"{lookup} --json").document["kind"]


def test_names_and_amounts_may_start_with_a_dash(command):
    command("account open --currency BTC --decimals 8 --floor -0.5 -- '-a b'")
    opened = command("account open --currency BTC --decimals 8 --json -- --c").document
    assert ["--c", "BTC", "1", "0.00000000", "open"] in cells(
        command(f"block {opened['read_index']}")
    )
    command("transfer -- '-a b' --c 0.00000001 BTC")
    assert "0.00000001" == command("account show --json -- --c").document["balance"]
    assert "not empty" in command("account close -- --c", ExitCode.DECLINED).stderr
    command("transfer --posting '--c -0.00000001 BTC' --posting '-a b 0.00000001 BTC'")
    assert command("account close -- --c").stdout.startswith("--c is closed")
    assert command("account update --floor none -- --c").stdout.endswith("floor none\n")
    assert ["closed", "open"] == [row[-1] for row in cells(command("account list -- -"))[1:]]
    command("account reopen -- --c")
    assert ["status", "open"] in cells(command("account show -- --c"))
    assert [False, False] == [
        one["closed"] for one in command("account list --json -- -").documents
    ]


@pytest.mark.parametrize("name", ["receipt", "transaction", "proof"])
def test_a_key_in_place_of_an_id_points_to_the_option(command, name):
    result = command(f"{name} session-5", ExitCode.NOT_FOUND)
    assert "bitnexus transaction --user USER --key KEY" in result.stderr


def test_an_account_and_a_user_with_one_name_have_separate_statements(served, command, tmp_path):
    _, ada, _ = served.open()
    assert f"statement --account {ada}" in command(f"transactions {ada}").stderr
    assert f"accounts/{ada}/entries" in command(f"transactions {ada} --json").document["notice"]
    assert f"statement --account {ada}" in command(f"totals {ada}").stderr
    assert "no account is named 'adda'" in command("statement adda", ExitCode.NOT_FOUND).stderr
    written = command(f"statement {ada} --kind transfer --output {tmp_path}/ada.txt")
    assert written.stdout.startswith("wrote 1 entry of ")
    assert 5 == len((tmp_path / "ada.txt").read_text().splitlines())
    command(f"submit --user {ada} --kind note --payload 1")
    assert "note" == command(f"statement {ada} --records --json").document["kind"]
    entries = command(f"statement {ada} --account --json").documents
    assert ["100.00"] == [one["balance"] for one in entries]
    command(f"statement unknown --account --output {tmp_path}/none.txt", ExitCode.NOT_FOUND)
    assert not (tmp_path / "none.txt").exists()


def test_submit_with_a_condition(command):
    submit = "submit --user order-1 --kind event --payload 1 --json --if-last"
    placed = command(f"{submit} none").document["id"]
    assert placed == command(f"{submit} none", ExitCode.DECLINED).document["last"]
    command(f"{submit} {placed}")


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("transfer a b 5", ExitCode.USAGE, "specify FROM TO AMOUNT CURRENCY"),
        ("transfer a b 5 EUR --posting 'a 1 EUR'", ExitCode.USAGE, "specify FROM"),
        ("transfer --reference r --memo tea", ExitCode.USAGE, "specify FROM"),
        ("transfer --posting 'a 1'", ExitCode.USAGE, "three parts"),
        ("transfer a b 5 EUR --if-version a", ExitCode.USAGE, "such as ada=7"),
        ("transfer a b -5 EUR", ExitCode.USAGE, "No such option: -5. To pass it"),
        ("transfer a b 5,00 EUR", ExitCode.REFUSED, "amount: "),
        ("transfer a b 5 EUR --metadata {", ExitCode.REFUSED, "--metadata: is not JSON"),
        ("transfer --reference unknown", ExitCode.NOT_FOUND, "no transfer has"),
        ("transfer order-17", ExitCode.NOT_FOUND, "the id 'order-17' ("),
        ("transfer order-17 --show follow-ups", ExitCode.NOT_FOUND, "the id 'order-17' ("),
        ("transfer order-17 --show group", ExitCode.NOT_FOUND, "the id 'order-17' ("),
        ("capture ''", ExitCode.USAGE, "ID: must have 1 to 256 bytes"),
        ("balance unknown", ExitCode.NOT_FOUND, "'unknown' does not exist"),
        ("submit --file - --if-last none", ExitCode.USAGE, "cannot be combined with --if-last"),
    ],
)
def test_invalid_input_is_one_line(command, line, code, message):
    assert message in command(line, code).error


def test_saved_proofs_verify_offline(served, command, tmp_path):
    _, ada, shop = served.open()
    paid = command(f"transfer {ada} {shop} 19.99 EUR --json").document["id"]
    declined = command(f"transfer {ada} {shop} 500 EUR --json", ExitCode.DECLINED).document["id"]
    for number, (line, code, field, value) in enumerate(
        [
            (f"proof {paid} --account {shop} --out", 0, "outcome", "posted"),
            (f"proof {declined} --out", ExitCode.NOT_A_PAYMENT, "outcome", "declined"),
            (f"balance {ada} --proof", 0, "closing_balance", "80.01"),
            (f"balance {ada} --at 2001-01-01 --by time --proof", 0, "version", None),
            (
                f"statement {ada} --from 2001-01-01 --by time --proof",
                0,
                "from",
                "2001-01-01T00:00:00.000000Z",
            ),
            (f"statement {shop} --proof", 0, "closing_balance", "19.99"),
        ]
    ):
        file = tmp_path / str(number)
        command(f"{line} {file}", code)
        assert (
            value == command(f"proof verify {file} {trusting(file)} --json", code).document[field]
        )
    command(f"balance {ada} --proof {file}", ExitCode.ALREADY_THERE)
    command(f"statement nobody --proof {file}", ExitCode.NOT_FOUND)
    command(f"statement {ada} --from soon --proof {file}", ExitCode.USAGE)
    command(f"statement {ada} --kind hold --proof {file}", ExitCode.USAGE)


def test_proof_of_a_day_has_the_balance_that_the_command_shows(served, command, tmp_path):
    bank, _, shop = served.open()
    command(f"transfer {bank} {shop} 700 EUR --date 2020-03-15")
    assert "700.00 EUR\n" == command(f"balance {shop} --at 2020-03-31").stdout
    shown = command(f"balance {shop} --at 2020-03-31 --by date --proof {tmp_path}/balance").stdout
    assert "the balance at the end of 2020-03-31 was 700.00 EUR" in shown
    assert "Attested by 1 of 1 member" in shown
    command(f"statement {shop} --from 2020-03-01 --to 2020-03-31 --proof {tmp_path}/march")
    proved = command(
        f"proof verify {tmp_path}/march {trusting(tmp_path / 'march')} --json"
    ).document
    assert ["date", "2020-03-31", "700.00"] == [
        proved[one] for one in ("by", "to", "closing_balance")
    ]
    assert ["2020-03-15"] == [entry["date"] for entry in proved["entries"]]


def test_proof_as_of_a_block_ignores_a_later_transfer_of_everything(served, command, tmp_path):
    _, ada, shop = served.open()
    index = command(f"transfer {ada} {shop} 7 EUR --json").document["index"]
    swept = command(f"transfer {ada} {shop} EUR --up-to all --json").document["id"]
    assert "all (a bound, not the amount that moved)" in command(f"proof {swept}").stdout
    for number, line in enumerate((f"statement {shop} --from 2020-01-01", f"balance {shop}")):
        command(f"{line} --at-index {index} --proof {tmp_path}/{number}")
        proved = command(
            f"proof verify {tmp_path}/{number} {trusting(tmp_path / str(number))} --json"
        ).document
        assert ("7.00", index + 1) == (proved["closing_balance"], proved["size"])
