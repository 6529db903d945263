"""The index's user list: comparison with a set, merges, late building, and tampering."""

import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bitnexus.storage.errors import DamagedStoreError
from bitnexus.storage.index.store import IndexStore
from bitnexus.storage.sorted_runs import names as names_of_runs
from tests.storage.builders import RESERVE_BYTES, Author
from tests.storage.chain_folder import edit, flip, rows_of

SECRET = b"s" * 32
NAMES = st.text("ab\x01z\u00e9\U0001f980", min_size=1, max_size=5)


def opened(path, author, **options):
    return IndexStore.open(
        path,
        cluster_id=author.genesis.hash,
        secret=SECRET,
        reserve_bytes=RESERVE_BYTES,
        **options,
    )


@settings(max_examples=15, deadline=None)
@given(
    batches=st.lists(st.lists(NAMES, max_size=12), max_size=24),
    prefix=st.text("ab\u00e9", max_size=2),
    after=st.just("") | NAMES,
    limit=st.integers(0, 9),
)
def test_user_list_agrees_with_a_set(batches, prefix, after, limit):
    """The test covers small runs, incremental merges, and reopening during a merge."""
    author = Author()
    with pytest.MonkeyPatch.context() as patch, tempfile.TemporaryDirectory() as folder:
        patch.setattr(names_of_runs, "SMALL_RUN", 2)
        patch.setattr(names_of_runs, "_MERGED_AT_LEAST", 3)
        patch.setattr(names_of_runs, "_MERGED_PER_NAME", 1)
        patch.setattr(names_of_runs, "_CHUNK_BYTES", 12)
        index = opened(Path(folder) / "index", author)
        index.apply([author.genesis])
        for number, names in enumerate(batches):
            index.apply([author.seal_for(*names)])
            if number % 5 == 4:
                index.close()
                index = opened(Path(folder) / "index", author)
        known = sorted({"cluster", *(name for names in batches for name in names)})
        assert known == index.users("", after="", limit=999)
        expected = [name for name in known if name.startswith(prefix) and name > after]
        assert expected[:limit] == index.users(prefix, after=after, limit=limit)
        index.close()


def test_runs_are_merged_and_their_rows_deleted(tmp_path, monkeypatch):
    monkeypatch.setattr(names_of_runs, "SMALL_RUN", 2)
    author = Author()
    index = opened(tmp_path / "index", author)
    index.apply([author.genesis])
    for number in range(64):
        index.apply([author.seal_for(f"a{number}", f"b{number}", "often")])
    assert 1 + 2 * 64 + 1 == len(index.users("", after="", limit=999))
    index.close()
    runs = {key[:4] for key, _ in rows_of(tmp_path / "index")[b"names"]}
    assert len(runs) <= 12


def test_skipped_user_list_is_built_later(tmp_path):
    author = Author()
    blocks = [author.genesis, *(author.seal_for(f"user-{number}") for number in range(9))]
    index = opened(tmp_path / "index", author)
    index.lists_users = False
    index.apply(blocks[:5])
    index.lists_users = True
    index.apply(blocks[5:7])
    assert (-1, 6, None) == (
        index.named_index,
        index.applied_index,
        index.users("", after="", limit=9),
    )
    index.apply_names(blocks[:4])
    assert index.users("", after="", limit=9) is None
    index.apply_names(blocks[4:7])
    index.apply(blocks[7:])
    assert 9 == index.named_index
    assert [f"user-{number}" for number in range(9)] == index.users("user", after="", limit=99)
    index.close()


@pytest.mark.parametrize("change", [flip(2), lambda _: None])
def test_no_user_can_be_hidden(tmp_path, change):
    """An attacker who changes or deletes rows lacks the key for their MACs."""
    author = Author()
    index = opened(tmp_path / "index", author)
    index.apply([author.genesis, author.seal_for("ada", "bob", "eve")])
    index.close()
    for key, _ in rows_of(tmp_path / "index")[b"names"]:
        edit(tmp_path / "index", "names", key, change)
        with closing(opened(tmp_path / "index", author)) as found, pytest.raises(DamagedStoreError):
            found.users("", after="", limit=9)
