"""Real nodes whose processes see a wall clock that steps forward by a day."""

import time
from datetime import datetime

from bitnexus.cluster.chaos.world import World
from tests.support.node_process import NodeProcess
from tests.support.secured_cluster import NAMES, TIMEOUT_S, SecuredCluster
from tests.support.waiting import block_until

DAY_S = 86_400


def test_holds_survive_a_glitch_and_a_restart_until_the_step_is_confirmed(tmp_path):
    with SecuredCluster.new(tmp_path / "shop") as site, site.ledger() as ledger:
        worlds = [site.enter_context(World(tmp_path / name)) for name in NAMES]
        for name, world in zip(NAMES, worlds, strict=True):
            program = ("-m", "bitnexus.cluster.chaos.world", "--world", world.file)
            site.nodes[name] = site.enter_context(NodeProcess(site.folder / name, program=program))

        def step(offsets_s):
            for world, offset_s in zip(worlds, offsets_s, strict=True):
                world.step_clock(offset_s)
            block_until(lambda: [bool(one) for one in offsets_s] == alarms())

        def alarms():
            members = ledger.cluster().members
            return [any("CLOCKSTEP" in alarm for alarm in one.alarms or ()) for one in members]

        def block_time_error_s():
            receipt = ledger.record_transaction(user_id="ada", kind="note", payload=1)
            return datetime.fromisoformat(receipt.timestamp).timestamp() - time.time()

        block_until(lambda: ledger.cluster().chain_format == 5)
        ledger.open_account("bank", currency="EUR", floor=None)
        ledger.open_account("shop", currency="EUR")
        hold = ledger.transfer("bank", "shop", "5", "EUR", hold_s=3_600)
        step([0, DAY_S, 0])
        step([DAY_S] * 3)
        assert abs(block_time_error_s()) < TIMEOUT_S
        site.kill()
        for node in site.nodes.values():
            node.start()
        assert abs(block_time_error_s()) < TIMEOUT_S
        step([0] * 3)
        short = ledger.transfer("bank", "shop", "5", "EUR", hold_s=1)
        block_until(lambda: ledger.get_transfer(short.id).status == "expired")
        assert "held" == ledger.get_transfer(hold.id).status

        step([DAY_S] * 3)
        confirmed = site.run("cluster", "confirm-clock", "--json").document["nodes"]
        assert list(NAMES) == [one["node"] for one in confirmed]
        assert [DAY_S] * 2 == [one["step_s"] for one in confirmed[:2]]
        block_until(lambda: ledger.get_transfer(hold.id).status == "expired")
        assert abs(block_time_error_s() - DAY_S) < TIMEOUT_S
        block_until(lambda: not any(alarms()))
