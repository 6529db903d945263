"""A revocation lasts while a secured cluster of 0.7.0 is upgraded, downgraded and upgraded."""

from contextlib import closing

import pytest

from tests.cluster.disasters.ledger import Ledger
from tests.cluster.disasters.machines import Site
from tests.cluster.disasters.procedures import Operator
from tests.programs import require_program
from tests.support.releases import unpack_old_release
from tests.support.waiting import block_until

pytestmark = pytest.mark.thorough


@pytest.mark.timeout(900)
def test_a_revoked_token_stays_revoked(tmp_path, tmp_path_factory):
    require_program("jq")
    unpack_old_release(old := tmp_path_factory.mktemp("release"), "0.7.0")
    with closing(Site(tmp_path, python_path=old / "tools/src")) as site:
        operator = Operator(site, ledger := Ledger())
        voters = operator.create(3)
        ledger.open_accounts(voters[0])
        targets = " ".join(f"--copy-to {one.directory}/access.toml" for one in voters)

        def statuses(token):
            return {
                one.request("/api/v1/ledger/accounts", token=token).status_code for one in voters
            }

        def issue(name):
            site.shell(f"bitnexus token new {name} --may read {targets} --json > new.json")
            site.shell("export ISSUED=$(jq -r .token new.json)")
            block_until(lambda: {200} == statuses(site.env["ISSUED"]))
            return site.env["ISSUED"]

        def roll(python_path):
            site.env["PYTHONPATH"] = str(python_path)
            for number, voter in enumerate(voters):
                with ledger.traffic(voters[number - 1]):
                    voter.stop()
                    operator.start([voter])
                    site.shell(f"bitnexus node wait --data-dir {voter.directory}")

        leaked = issue("leaked")
        site.shell("cp access.toml stale.toml")
        roll("")
        site.shell(f"bitnexus token remove leaked {targets}")
        roll(old / "tools/src")
        issue("issued-by-the-old-release")
        assert {401} == statuses(leaked)
        roll("")
        site.shell(f"cp stale.toml access.toml && bitnexus token copy {targets}")
        issue("issued-from-a-stale-file")
        assert {401} == statuses(leaked)
        ledger.check_kept(voters[0], ledger.acknowledged)
