"""The stored list of membership changes is as durable as the blocks, and damage is detected."""

from contextlib import closing

import pytest

from bitnexus.consensus.membership.changes import ChangeKind
from bitnexus.storage.errors import DamagedStoreError
from tests.storage.builders import start_python
from tests.storage.chain_folder import append, edit, flip, open_store, path
from tests.storage.membership_chain import MembershipChain

__all__ = ["path"]

_CHANGER = """
import sys
from pathlib import Path
from bitnexus.consensus.membership.changes import ChangeKind
from tests.storage.chain_folder import append, open_store
from tests.storage.membership_chain import MembershipChain

members = MembershipChain(3)
store = open_store(Path(sys.argv[1]), genesis=members.genesis)
while True:
    for kind in (ChangeKind.ADD, ChangeKind.PROMOTE, ChangeKind.REMOVE):
        number = 4 + len(members.roster.change_indexes) // 3
        if number > 9:
            sys.stdin.read()
        append(store, members.record(), members.change(kind, number))
        print(members.tip.index, flush=True)
"""


@pytest.fixture
def members(path):
    members = MembershipChain(3)
    with closing(open_store(path, genesis=members.genesis)) as store:
        append(store, members.record(), members.change(ChangeKind.ADD, 4), members.record())
    return members


def test_a_store_that_is_opened_again_lists_the_changes(path, members):
    with closing(open_store(path)) as store:
        assert [2] == store.change_indexes()
        append(store, members.change(ChangeKind.PROMOTE, 4))
    with closing(open_store(path, readonly=True)) as reader:
        assert [2, 4] == reader.change_indexes()
    with closing(open_store(path)) as store:
        store.save(hard_state=None, truncate_from=4, blocks=())
    with closing(open_store(path, readonly=True)) as reader:
        assert [2] == reader.change_indexes()


def test_changes_survive_sigkill(path):
    """After a kill at any point, the list has exactly the changes in the stored blocks."""
    child = start_python(_CHANGER, str(path))
    said = [int(child.stdout.readline()) for _ in range(5)]
    child.kill()
    rest = [int(line) for line in child.communicate()[0].splitlines()]
    with closing(open_store(path)) as store:
        assert store.last_index >= [*said, *rest][-1]
        assert list(range(2, store.last_index + 1, 2)) == store.change_indexes()


@pytest.mark.parametrize("offset", [0, 31, 32, 39])
def test_a_damaged_list_is_refused(path, members, offset):
    """A node must never start with the wrong membership."""
    assert 3 == members.tip.index
    edit(path, "meta", b"changes", flip(offset))
    with pytest.raises(DamagedStoreError, match="list of membership changes fails its checksum"):
        open_store(path)


def test_a_list_that_is_cut_short_is_refused(path, members):
    """A node must never miss a membership change."""
    assert 3 == members.tip.index
    edit(path, "meta", b"changes", lambda value: value[:-8])
    with pytest.raises(DamagedStoreError, match="list of membership changes"):
        open_store(path)
