"""The check of a repository: its schedule, its cost, what it rewrites and what it leaves alone."""

import re
from contextlib import closing
from random import Random

import pytest

from bitnexus.node.recovery.repository import check as check_module
from bitnexus.node.recovery.repository import repository as repository_module
from bitnexus.node.recovery.repository.check import DAY_S, RepositoryCheck
from bitnexus.node.recovery.repository.repository import open_repository, segment_name
from bitnexus.node.recovery.repository.writer import newest_block
from bitnexus.storage.chain.store import ChainStore
from tests.node.archive_stage import bytes_of
from tests.node.cli_stage import run
from tests.node.recovery.repository.damage import DAMAGE, other_branch
from tests.node.recovery.repository.stage import back_up, contents, restored, try_backup
from tests.s3_fixture import delete, s3_error

HOUR_S = 3_600


class Checked:
    """A directory with one segment for each two blocks, and a node that checks it."""

    def __init__(self, node, member_chain, location, chain):
        self.node, self.location, self.chain, self.now_s = node, location, chain, 0
        self.repository = open_repository(str(location))
        for first in range(0, 31, 2):
            self.repository.add(member_chain.blocks[first : first + 2])
        newest_block(self.repository, chain, 30, may_repair=True)

    def run(self, *, after_s=30, through=30):
        """Perform one run with new objects, as after a restart."""
        self.now_s += after_s
        check = RepositoryCheck(
            self.repository, self.chain, self.node, through=through, now_s=self.now_s
        )
        result = check.run(newest_block(self.repository, self.chain, through))
        check.save()
        return result

    def settle(self, *, after_s=30):
        """Run until no work is due, and return all results."""
        results = [self.run(after_s=after_s)]
        while results[-1].has_due_work:
            results.append(self.run())
            assert len(results) < 40
        return results

    def file(self, first):
        return self.location / segment_name(first)

    def blocks(self):
        return bytes_of(self.repository.blocks(sorted(self.repository.starts())))


@pytest.fixture
def checked(node_at, member_chain, tmp_path, monkeypatch):
    """A repository of 16 segments, which exceeds every limit of a run."""
    monkeypatch.setattr(check_module, "SPAN_SEGMENTS", 3)
    monkeypatch.setattr(check_module, "RUN_SPANS", 2)
    monkeypatch.setattr(repository_module, "PAGE_NAMES", 3)
    node = node_at(30)
    with closing(ChainStore.open(node / "chain", readonly=True)) as chain:
        yield Checked(node, member_chain, tmp_path / "repository", chain)


def test_each_run_reads_a_bounded_part_and_the_next_run_continues(checked):
    results = checked.settle()
    assert [3, 3, 3, 3, 3, 1] == [one.read_segments for one in results]
    assert [26, 20, 14, 8, 2, 0] == [one.unchecked_blocks for one in results]
    assert 0 == sum(one.read_segments for one in checked.settle(after_s=DAY_S))
    assert 16 == sum(one.read_segments for one in checked.settle(after_s=20 * DAY_S))


def test_the_bytes_of_a_run_are_bounded(checked, monkeypatch):
    monkeypatch.setattr(check_module, "SPAN_BYTES", 1)
    assert [1] * 16 == [one.read_segments for one in checked.settle()]


@pytest.mark.parametrize("lost", [[0], [2], [12], [14], [16], [28], [0, 2, 4, 6], [8, 12, 26]])
@pytest.mark.parametrize("is_first_check", [True, False])
def test_missing_segments_are_rewritten_within_a_day(checked, member_chain, lost, is_first_check):
    if not is_first_check:
        checked.settle()
    for first in lost:
        checked.file(first).unlink()
    before = contents(checked.location)
    results = checked.settle(after_s=13 * HOUR_S)
    assert 2 * len(lost) == sum(one.rewritten_blocks for one in results)
    assert (0, None) == (results[-1].unchecked_blocks, results[-1].damage)
    assert bytes_of(member_chain.blocks) == checked.blocks()
    assert before.items() <= contents(checked.location).items()


@pytest.mark.parametrize("damage", sorted(DAMAGE.keys() - {"missing"}))
def test_damage_is_reported_within_a_month_and_never_replaced(checked, member_chain, damage):
    checked.settle()
    content = DAMAGE[damage](checked.file(12).read_bytes(), member_chain.blocks[12:14])
    checked.file(12).write_bytes(content)
    for after_s in (21 * DAY_S, HOUR_S):
        found = checked.settle(after_s=after_s)[-1].damage
        assert (12, True) == (found.index, "Move that object out" in found.what)
    assert content == checked.file(12).read_bytes()
    checked.file(12).unlink()
    assert None is checked.settle()[-1].damage
    assert bytes_of(member_chain.blocks) == checked.blocks()


def test_a_clock_that_was_ahead_does_not_postpone_the_check(checked, member_chain):
    checked.settle(after_s=365 * DAY_S)
    checked.file(4).unlink()
    checked.settle(after_s=-365 * DAY_S)
    assert bytes_of(member_chain.blocks) == checked.blocks()


def test_a_gap_before_another_history_is_not_filled(checked):
    checked.file(22).unlink()
    checked.file(24).unlink()
    checked.repository.add(other_branch(25).blocks[24:])
    before = contents(checked.location)
    found = checked.settle()[-1].damage
    assert (22, True) == (found.index, "continues another history. Keep this" in found.what)
    assert before == contents(checked.location)


def test_a_segment_of_another_history_is_reported_as_such(checked):
    checked.file(24).unlink()
    checked.repository.add(other_branch(25).blocks[24:])
    assert "contains another history. Keep this" in checked.settle()[-1].damage.what


def test_an_overlap_is_reported(checked, member_chain):
    checked.settle()
    checked.repository.add(member_chain.blocks[13:14])
    assert f"{segment_name(13)} overlaps" in checked.settle(after_s=DAY_S)[-1].damage.what


def test_a_lagging_node_checks_only_its_committed_blocks(checked):
    checked.file(20).unlink()
    results = [checked.run(through=10) for _ in range(2)]
    assert [(3, 4), (2, 0)] == [(one.read_segments, one.unchecked_blocks) for one in results]
    assert not checked.file(20).exists()


@pytest.mark.parametrize("seed", range(5))
def test_nodes_with_separate_progress_repair_random_losses(checked, member_chain, tmp_path, seed):
    random, nodes = Random(seed), [checked.node, tmp_path]
    for _ in range(25):
        checked.node = random.choice(nodes)
        checked.file(random.choice(list(checked.repository.starts())[1:])).unlink()
        assert None is checked.run(after_s=random.choice([30, DAY_S, 25 * DAY_S])).damage
        if len(list(checked.repository.starts())) < 8:
            checked.settle(after_s=DAY_S)
    assert None is checked.settle(after_s=DAY_S)[-1].damage
    assert bytes_of(member_chain.blocks) == checked.blocks()


@pytest.mark.parametrize("name", [segment_name(0), segment_name(11), "manifest.json"])
def test_the_command_rewrites_a_lost_object_on_s3(s3, member_chain, node_at, tmp_path, name):
    back_up(node_at(10), s3.location)
    node = node_at(30)
    back_up(node, s3.location)
    before = contents(s3.location)
    delete(s3, name)
    assert 0 == back_up(node, s3.location)["unchecked_blocks"]
    assert before == contents(s3.location)
    assert bytes_of(member_chain.blocks) == restored(s3.location, tmp_path / "new")


def test_a_gap_that_cannot_be_filled_fails_the_command(s3, node_at):
    back_up(node_at(10), s3.location)
    node = node_at(30)
    back_up(node, s3.location)
    delete(s3, segment_name(11))
    s3.respond = lambda one: (
        one.forward() if one.command == "GET" else s3_error(403, "AccessDenied")
    )
    result = try_backup(node, s3.location)
    assert (19, True) == (result.code, "cannot be rewritten" in result.error)


def test_the_command_reports_what_it_has_not_checked(node_at, tmp_path, monkeypatch):
    monkeypatch.setattr(check_module, "SPAN_SEGMENTS", 1)
    back_up(node_at(10), tmp_path / "repository")
    command = ("backup", "--data-dir", node_at(11), "--repository", tmp_path / "repository")
    first, second = run(*command).stdout, run(*command, "--json").document
    assert "ends at block 11" in first
    assert "11 blocks still unchecked" in first
    assert 0 < second["unchecked_blocks"] < 11


def test_a_flipped_bit_in_the_saved_progress_raises_no_alarm_and_stops_no_check(checked):
    checked.settle()
    file = check_module.progress_file(checked.node, checked.repository.location)
    content, before = file.read_bytes(), contents(checked.location)
    bounds = re.finditer(rb"\[\d+,\d+", content)
    for offset in (at for found in bounds for at in range(*found.span())):
        for bit in range(4):  # the other bits turn no digit into a digit
            flipped = bytes([content[offset] ^ 1 << bit])
            file.write_bytes(content[:offset] + flipped + content[offset + 1 :])
            for _ in range(8):
                result = checked.run(after_s=0)
                assert None is result.damage
                if not result.has_due_work:
                    break
            assert (False, 0) == (result.has_due_work, result.unchecked_blocks), file.read_text()
    assert before == contents(checked.location)
