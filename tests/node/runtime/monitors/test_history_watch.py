"""A new member checks evidence only after it has saved the blocks up to its invitation."""

from types import SimpleNamespace

import pytest

from bitnexus.node.proofs.recoveries import OwnHistory
from bitnexus.node.recovery.bootstrap import Bootstrap, Invitation
from bitnexus.node.recovery.repository.recoveries import save_evidence
from bitnexus.node.runtime.monitors.history_watch import HistoryMonitor
from tests.storage.builders import make_key
from tests.storage.membership_chain import Branch


@pytest.mark.asyncio
@pytest.mark.parametrize("is_superseded", [False, True])
async def test_new_member_is_not_stopped_by_a_recovery_that_it_has_not_saved_yet(
    tmp_path, is_superseded
):
    disk = Branch()
    disk.cluster_id = disk.genesis.hash
    joined = disk.recovered()
    # The backup process copies this evidence from the repository while the chain lacks it.
    save_evidence(tmp_path, OwnHistory(disk).superseded_by(joined.evidence))
    identity = SimpleNamespace(signing_key=make_key(4), public_key=disk.members[4].public_key)
    invitation = Invitation(joined.tip.hash, joined.tip.index, ())
    log = SimpleNamespace(
        roster=joined.roster, last_index=joined.tip.index, saved_index=disk.tip.index
    )
    alarms = []
    monitor = HistoryMonitor(
        SimpleNamespace(data_dir=tmp_path, ignored_recoveries=(), tls_certificate=None),
        Bootstrap(identity, None, invitation, None),
        SimpleNamespace(log=log),
        disk,
        may_publish=lambda: True,
        halt=alarms.append,
        in_service=set,
    )
    await monitor.check_files()
    assert [] == alarms

    disk.blocks, log.saved_index = joined.blocks, joined.tip.index
    if is_superseded:
        save_evidence(tmp_path, OwnHistory(disk).superseded_by(joined.recovered().evidence))
    await monitor.check_files()
    assert ["SUPERSEDED"] * is_superseded == [alarm.code for alarm in alarms]
