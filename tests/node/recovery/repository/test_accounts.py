"""A chain with accounts survives a repository, whose verification replays the account rules."""

from tests.node.archive_stage import bytes_of, make_folder
from tests.node.cli_stage import run
from tests.node.recovery.repository.stage import back_up, restored, try_restore
from tests.storage.bank import Bank, replaced_in


def test_accounts_survive_backup_verification_and_restore(tmp_path):
    blocks, location = Bank().trade_signed(), tmp_path / "repository"
    back_up(make_folder(tmp_path / "before-switch", blocks[:2], committed=1), location)
    back_up(make_folder(tmp_path / "node", blocks, committed=len(blocks) - 1), location)
    assert bytes_of(blocks) == restored(location, tmp_path / "new")
    assert bytes_of(blocks[:5]) == restored(location, tmp_path / "earlier", "--until", 4)
    kept = run("verify", "--repository", location, "--json").document["verdicts"][0]
    live = run("verify", "--data-dir", tmp_path / "new", "--json").document["verdicts"][0]
    assert (len(blocks) - 1, None) == (kept["through"], kept["finding"])
    assert live == kept | {name: live[name] for name in ("subject", "where", "note")}


def test_a_signed_block_that_breaks_the_rules_is_rejected(tmp_path):
    bank, location = Bank(), tmp_path / "repository"
    bank.trade()
    (decision,) = bank.decided(bank.transfer("ada", "shop", "1"))
    forged = bank.seal([replaced_in(decision, "shop", "bank")])
    node = make_folder(tmp_path / "node", bank.chain, committed=forged.index)
    back_up(node, location)
    expected = run("verify", "--data-dir", node).error.partition(f"block {forged.index}: ")[2]
    assert expected.startswith("decision"), expected
    for result in (
        run("verify", "--repository", location),
        try_restore(location, tmp_path / "new"),
    ):
        assert (19, True) == (result.code, result.error.endswith(expected)), result
