"""An audit reads bodies without hashing them, and still attributes all damage to its block."""

from contextlib import closing

import pytest

from bitnexus.cluster.offline.audit import audit_index, audit_store
from bitnexus.consensus.ready import HardState
from bitnexus.storage.errors import DamagedBlockError
from bitnexus.storage.index.store import IndexStore
from tests.storage.builders import RESERVE_BYTES, Author
from tests.storage.chain_folder import edit, flip, key_of, open_store


@pytest.mark.parametrize("offset", [0, 1, 3, 10, 22, 24, 60])
def test_both_audits_report_a_damaged_body(tmp_path, offset):
    author = Author()
    blocks = [author.seal_for("ada", "bob") for _ in range(3)]
    path = tmp_path / "chain"
    with closing(open_store(path, genesis=author.genesis)) as chain:
        committed = HardState(term=blocks[-1].term, commit_index=3)
        chain.save(hard_state=committed, truncate_from=None, blocks=blocks)
    edit(path, "bodies", key_of(2), flip(offset))
    index = IndexStore.open(
        tmp_path / "index", cluster_id=author.genesis.hash, reserve_bytes=RESERVE_BYTES
    )
    with closing(index), closing(open_store(path, readonly=True)) as chain:
        index.apply([author.genesis, *blocks])
        assert 2 == [*audit_store(chain)][-1].finding.index
        with pytest.raises(DamagedBlockError, match="block 2"):
            list(audit_index(chain, index))
