"""The disasters whose procedure is `node adopt`. Some attempts are killed at a drawn step."""

import json
import os
import re
import shlex
import shutil
from random import Random
from unittest.mock import patch
from uuid import UUID

from tests.cluster.disasters.machines import CommandFailedError, ViolationError, script
from tests.cluster.disasters.procedures import BACKUPS, RESTORING
from tests.node.crashing import crash
from tests.support.waiting import block_until

TWISTS = ("lost volume", "retired voter", "running donor", "standbys", "standby ahead")
_STEPS = (
    ("cluster.offline.adoption.save_pending", 1),
    ("storage.chain.store.ChainStore.set_owner", 1),
    ("storage.chain.store.ChainStore.save", 1),
    ("storage.chain.store.ChainStore.save", 2),
    ("cluster.offline.adoption._rename", 1),
)


def strike(run):
    """Lose a voter or the site, regain three voters, and return the payments that must survive."""
    heirs = _lose_site(run) if "standby" in run.scenario.twist else _lose_voter(run)
    members = json.loads(run.site.shell("bitnexus member list --json").stdout)["members"]
    if [one["role"] != "learner" for one in members] != [True] * 3:
        raise ViolationError(f"the cluster does not have three voters: {members}")
    for heir in heirs:
        block_until(lambda heir=heir: heir.metric("audit_pending_blocks") == 0)
        if run.scenario.twist != "standby ahead" and not any(heir.directory.glob("index/inher*")):
            raise ViolationError("the node has rebuilt its adopted index")
    run.voters[0].stop()  # every commit now needs an adopted index
    run.voters = heirs
    return set(run.ledger.acknowledged)


def _lose_voter(run):
    first, lost, _ = run.voters
    with run.ledger.traffic(first):
        lost.kill()
    run.ledger.must_pay(first)
    if run.scenario.twist != "retired voter":
        donor = first if run.scenario.twist == "running donor" else lost
        shutil.rmtree(lost.directory)
        donor.directory.with_suffix(".snapshot").rename(lost.directory)
    _follow(run, "".join(script("operate/members.md", "Replace a node from its snapshot")), lost)
    return [lost]


def _lose_site(run):
    site, heirs = run.site, [run.site.machine(f"10.0.1.{number}") for number in (2, 3)]
    standby = run.operator.add_standby()
    for number in (2, 3):
        for line in script(BACKUPS, "Add the standby")[0].splitlines():
            site.type(line.replace("standby", f"standby{number}").replace(".1.1", f".1.{number}"))
    run.back_up()
    if run.scenario.twist == "standby ahead":
        standby.stop()
        (site.base / "volume").rename(site.base / "unmounted")
        (site.base / "volume").touch()
    run.pay()
    for machine in (one for one in (standby, *heirs) if one.is_running):
        run._wait_for("applied_index", machine)
    for voter in run.voters:
        voter.kill()
    if run.scenario.twist == "standby ahead":
        (site.base / "volume").unlink()
        (site.base / "unmounted").rename(site.base / "volume")
    for heir in heirs:
        heir.stop()
    run.operator.take_over(standby)
    run.operator.connect(standby)
    run.voters = [standby]
    steps = "".join(script(RESTORING, "Adopt further standbys"))
    _follow(run, steps, heirs[0])
    _follow(run, steps.replace("new2", "new3").replace(".1.2", ".1.3"), heirs[1])
    return heirs


def _follow(run, commands, machine):
    """Run the commands of the manual that adopt the files on one machine."""
    site, old = run.site, machine.directory.with_suffix(".old")
    for printed in commands.replace("/var/lib/bitnexus/old", str(old)).splitlines():
        line = re.sub(r"^ssh \S+ |(?<=:)/var/lib/bitnexus/node", "", printed)
        if " node adopt " in line:
            _adopt(run, site.localize(line, machine))
        else:
            site.type("systemctl start bitnexus" if "install-service" in line else line, machine)
    if (old / "identity.key").exists():
        raise ViolationError("the donor's key still exists")


def _adopt(run, command):
    """Follow a refusal's advice. The saved payments are sent again, and no others."""
    site, tail = run.site, run.site.base / f"tail-{len(run.site.trace)}.jsonl"
    if "standby" in run.scenario.twist:
        try:
            site.shell(command)
        except CommandFailedError as refusal:
            if "--save-tail" not in refusal.text:
                raise
        else:
            return
    command += f" --save-tail {tail}"
    with patch.dict(os.environ, site.env):
        crash(*Random(str(run.scenario)).choice(_STEPS), *shlex.split(command)[1:])
    site.shell(command)
    for line in tail.read_text().splitlines() if tail.exists() else ():
        run.ledger.must_pay(run.voters[0], run.ledger.sent[UUID(json.loads(line)["id"]).bytes])
