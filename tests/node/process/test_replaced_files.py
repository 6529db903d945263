"""A ready node pays although an upgrade has replaced the files of its installation."""

import os
import re
from pathlib import Path

from bitnexus import Ledger, NewTransfer
from bitnexus.cluster.local_node import get
from bitnexus.node.config import load_config
from tests.node.real_nodes import cluster_folders, free_ports
from tests.support.node_process import NodeProcess, configure
from tests.support.waiting import TIMEOUT_S, block_until

BLOCKER = """
import os, sys

class Blocker:
    def find_spec(self, name, *_):
        if os.path.exists(os.environ["REPLACED"]):
            with open(os.environ["REPLACED"], "a") as refused:
                print(name, file=refused)
            raise ImportError(name)

sys.meta_path.insert(0, Blocker())
"""


def test_payments_need_no_import_in_any_process_of_a_ready_node(tmp_path):
    (tmp_path / "sitecustomize.py").write_text(BLOCKER)
    replaced = tmp_path / "replaced"
    (config,) = cluster_folders(tmp_path, 1)
    (port,) = free_ports(1)
    configure(config.data_dir, http_port=port)
    env = os.environ | {"PYTHONPATH": str(tmp_path), "REPLACED": str(replaced)}
    with (
        NodeProcess(config.data_dir, env=env) as node,
        Ledger(f"http://127.0.0.1:{port}") as ledger,
    ):
        node.wait_ready()
        (indexer,) = node.children()
        block_until(lambda: indexed_index(config.data_dir) > 0)
        replaced.touch()

        ledger.open_account("bank", currency="EUR", floor=None)
        ledger.open_account("shop", currency="EUR")
        paid = ledger.transfer("bank", "shop", "1", "EUR", id="order-1", metadata={"order": 1})
        ledger.reverse(paid.id)
        ledger.capture(ledger.transfer("bank", "shop", "1", "EUR", hold_s=600).id)
        with ledger.atomic() as group:
            group.transfer("bank", "shop", "1", "EUR")
        new = NewTransfer(source="bank", target="shop", amount="1", currency="EUR")
        last = ledger.transfers([new] * 100)[-1]
        block_until(lambda: indexed_index(config.data_dir) >= last.index)

        assert "102.00" == str(ledger.account("shop").balance)
        assert [indexer] == node.children()
        assert "" == replaced.read_text()


def test_an_index_process_imports_numpy_before_it_has_a_block_to_index(tmp_path):
    """A restarted follower of an idle cluster is ready without a new block."""
    config, *_ = cluster_folders(tmp_path, 3)
    configure(config.data_dir, http_port=0)
    for _ in range(2):  # the first start indexes the genesis block
        with NodeProcess(config.data_dir) as node:
            (indexer,) = block_until(node.children)
            maps = Path(f"/proc/{indexer}/maps")
            block_until(lambda maps=maps: "numpy" in maps.read_text())
            node.wait_logged("node_started")
        node.log.unlink()


def indexed_index(data_dir):
    _, metrics = get(load_config(data_dir), "/metrics", timeout_s=TIMEOUT_S)
    return float(re.search(rb"(?m)^bitnexus_indexed_index (.*)", metrics)[1])
