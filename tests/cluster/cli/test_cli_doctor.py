"""`bitnexus doctor` finds a node's problems and suggests remedies."""

import asyncio
from datetime import UTC, datetime, timedelta

import msgspec
import pytest

from bitnexus.cluster.cli.operations import doctor
from bitnexus.cluster.errors import ExitCode
from bitnexus.cluster.new.authority import Authority
from bitnexus.consensus.membership.changes import Membership
from bitnexus.node import VERSION
from bitnexus.node.api.http.credentials import Credentials
from bitnexus.node.api.http.listener import listen
from bitnexus.node.config import NODE_FILE, dump_toml, load_config
from bitnexus.node.keys.access import add_client, remove_client
from bitnexus.node.peers.disk_ids import Hello, KeyReuseGuard, create_disk_id
from bitnexus.node.protocol.outcomes import (
    HealthSummary,
    MemberHealth,
    MemberState,
    MemberStatus,
    VerdictState,
)
from bitnexus.node.protocol.rights import Right
from bitnexus.node.runtime.node import Node
from tests.node.cli_stage import run, serving
from tests.node.fake_ledger import FakeNode
from tests.node.real_nodes import cluster_folders, free_ports
from tests.node.token_stage import token_cluster


@pytest.fixture
def folder(tmp_path):
    """The data directory of a stopped node."""
    (config,) = cluster_folders(tmp_path, 1)
    configure(config.data_dir, http_port=free_ports(1)[0])
    return config.data_dir


def configure(folder, **keys):
    """Write its `node.toml`."""
    (folder / NODE_FILE).write_text(dump_toml({"name": "node1", **keys}))


def findings(folder, code):
    """Return the last finding of each check, by check name."""
    result = run("doctor", folder, "--json")
    assert code == result.code
    assert (code is ExitCode.OK) == result.document["well"]
    return {one["check"]: one for one in result.document["findings"]}


def healthy_node():
    node = FakeNode()
    node.verdict = HealthSummary(VerdictState.HEALTHY, "The only node is well")
    node.health = MemberHealth(MemberState.IN_STEP, version=VERSION)
    return node


def test_a_healthy_node_exits_with_0(folder):
    with serving(healthy_node()) as [url]:
        configure(folder, http_port=int(url.rpartition(":")[2]))
        found = findings(folder, ExitCode.OK)
        text = run("doctor", folder).stdout
    assert "The only node is well" == found["cluster"]["text"]
    assert f"all nodes run {VERSION}" == found["versions"]["text"]
    assert "advice   chain format: the chain has format 1; `bitnexus cluster upgrade`" in text
    assert "advice   recovery key: no recovery key is registered" in text
    assert "well     cluster: The only node is well\n" in text


def test_doctor_shows_the_problems_a_node_reports(folder):
    node = healthy_node()
    node.verdict = HealthSummary(VerdictState.DEGRADED, "node2 silent for 40 s")
    node.alarms = ("SILENT: node2",)
    node.health = MemberHealth(MemberState.IN_STEP, version="0.1.0")
    with serving(node) as [url]:
        configure(folder, http_port=int(url.rpartition(":")[2]))
        found = findings(folder, ExitCode.FAILED)
    assert ("trouble", "node2 silent for 40 s") == (
        found["cluster"]["state"],
        found["cluster"]["text"],
    )
    assert "SILENT: node2" == found["alarm"]["text"]
    assert "node1 runs 0.1.0" in found["versions"]["text"]


@pytest.mark.asyncio
async def test_doctor_advises_more_memory_if_the_filters_exceed_their_setting(folder, monkeypatch):
    assert "memory" not in findings(folder, ExitCode.FAILED)
    async with Node(load_config(folder)):
        pass
    assert "well" == findings(folder, ExitCode.FAILED)["memory"]["state"]
    # The index has one run, which now counts as 60 million ids.
    monkeypatch.setattr("bitnexus.storage.sorted_runs.runs.count_cells", lambda _: 15_000_000)
    found = findings(folder, ExitCode.FAILED)["memory"]
    assert "advice" == found["state"]
    assert "need 120,000,000 bytes, and index_filter_bytes is 100,000,000" in found["text"]
    assert "2 GiB of memory, set index_filter_bytes = 400000000 in" in found["text"]
    configure(folder, http_port=free_ports(1)[0], index_filter_bytes=400000000)
    assert "well" == findings(folder, ExitCode.FAILED)["memory"]["state"]


def test_doctor_reports_whether_a_stopped_node_can_start(folder):
    found = findings(folder, ExitCode.FAILED)
    assert "does not respond: start it" in found["node"]["text"]
    assert "well" == found["ports"]["state"]
    (port,) = free_ports(1)
    configure(folder, http_port=port, peer_bind=f"127.0.0.1:{port}")
    with listen("other", "127.0.0.1", port):
        found = findings(folder, ExitCode.FAILED)
    assert f"port {port} is in use by another process" in found["ports"]["text"]
    assert "wait if this node is still starting" in found["ports"]["text"]
    assert "possibly this node, if it is hung" in found["ports"]["text"]


def test_doctor_does_not_advise_starting_a_node_whose_chain_is_lost(folder):
    (folder / "identity.key.unused").unlink()
    text = findings(folder, ExitCode.FAILED)["node"]["text"]
    assert ("member replace node1" in text, "start it" in text) == (True, False)


def test_doctor_does_not_advise_starting_a_node_that_a_peer_has_refused(folder):
    create_disk_id(folder)
    guard = KeyReuseGuard(
        load_config(folder), term=0, name_of=lambda _: "node2", on_refused=lambda _: None
    )
    guard.receive(bytes(32), msgspec.msgpack.encode(Hello("", "another disk")))
    assert "node2 reports that the key" in findings(folder, ExitCode.FAILED)["node"]["text"]


def test_a_directory_without_a_node_is_a_configuration_problem(tmp_path, folder):
    found = findings(tmp_path, ExitCode.FAILED)
    assert ["configuration"] == list(found)
    assert found["configuration"]["text"].endswith(
        f"specify a node's data directory, such as {folder}"
    )
    (folder / "identity.key").unlink()
    assert "identity.key" in findings(folder, ExitCode.FAILED)["configuration"]["text"]


def test_files_certificate_and_disk_are_checked(folder, monkeypatch):
    (folder / "tls.pem").write_text(Authority.create("test").certify("node1", "127.0.0.1"))
    (folder / "tls.pem").chmod(0o644)
    configure(folder, http_port=1, tls_certificate="tls.pem", reserve_bytes=1 << 60)
    monkeypatch.setattr(doctor, "sync_time_us", lambda _folder: 80_000)
    found = findings(folder, ExitCode.FAILED)
    assert "chmod 600" in found["files"]["text"]
    assert "valid for another 800 days" == found["certificate"]["text"]
    assert "free or add disk space" in found["disk"]["text"]
    assert ("advice", True) == (found["fsync"]["state"], "80.0 ms" in found["fsync"]["text"])


@pytest.fixture
def secured(tmp_path, monkeypatch):
    """The directory of a node made by `cluster new`, and its running FakeNode."""
    monkeypatch.delenv("BITNEXUS_TOKEN", raising=False)
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    peer, http = free_ports(2)
    place = ("--nodes", "127.0.0.1", "--peer-port", peer, "--http-port", http)
    run("cluster", "new", "ledger", *place, "--folder", tmp_path / "ledger")
    folder, node = tmp_path / "ledger" / "node1", healthy_node()
    with serving(node, credentials=Credentials(load_config(folder))) as [url]:
        # The node was moved: its member.json still has the first port.
        port = int(url.rpartition(":")[2])
        configure(folder, http_port=port, access_file="access.toml", tls_certificate="tls.pem")
        move(node, f"127.0.0.1:{port}")
        yield folder, node


def move(node, http):
    node.membership = Membership((msgspec.structs.replace(node.member, http=http),))


def sign_in(folder, monkeypatch):
    monkeypatch.setenv("BITNEXUS_TOKEN", (folder.parent / "administrator.token").read_text())


def test_node_of_cluster_new_is_healthy_without_token_and_authority(secured):
    folder, node = secured
    found = findings(folder, ExitCode.OK)
    assert "the node is running and ready" == found["node"]["text"]
    assert "BITNEXUS_TOKEN is not set" in found["cluster"]["text"]
    assert "ports" not in found
    node.leader = None
    assert "not ready" in findings(folder, ExitCode.FAILED)["node"]["text"]


def test_moved_node_is_checked_at_its_current_address(secured, monkeypatch):
    folder, node = secured
    sign_in(folder, monkeypatch)
    found = findings(folder, ExitCode.OK)
    assert ("well", False) == (found["cluster"]["state"], "address" in found)
    move(node, "127.0.0.1:1")
    assert "lists this node at 127.0.0.1:1, but" in findings(folder, ExitCode.OK)["address"]["text"]
    move(node, "127.0.0.9:1")
    assert "not valid for 127.0.0.9" in findings(folder, ExitCode.FAILED)["address"]["text"]


def test_token_is_not_sent_to_a_server_with_another_certificate(secured, monkeypatch):
    folder, _ = secured
    sign_in(folder, monkeypatch)
    (folder / "other.pem").write_text(Authority.create("test").certify("node1", "127.0.0.1"))
    configure(folder, http_port=load_config(folder).http_port, tls_certificate="other.pem")
    assert (
        "certificate differs from the configured one"
        in findings(folder, ExitCode.FAILED)["node"]["text"]
    )


def test_members_that_report_no_version_are_named(folder):
    node = healthy_node()
    old = msgspec.structs.replace(node.member, name="node2", public_key=bytes(32), peer="h:1")
    node.membership = Membership((node.member, old))
    node._member_status = lambda member: MemberStatus(
        member,
        "follower",
        None,
        MemberHealth(MemberState.UNKNOWN) if member is old else node.health,
    )
    with serving(node) as [url]:
        configure(folder, http_port=int(url.rpartition(":")[2]))
        found = findings(folder, ExitCode.OK)["versions"]
    assert "advice" == found["state"]
    assert f"node1 runs {VERSION}, node2 reports no version" in found["text"]
    assert "restart" not in found["text"], "a member that is down may have been removed"


def test_another_node_on_the_port_is_not_taken_for_this_node(folder):
    node = healthy_node()
    node.name = "node2"
    with serving(node) as [url]:
        configure(folder, http_port=int(url.rpartition(":")[2]))
        assert "is used by the node node2" in findings(folder, ExitCode.FAILED)["node"]["text"]


@pytest.mark.asyncio
async def test_stopped_node_is_checked_at_the_peer_address_in_its_chain(folder):
    (port,) = free_ports(1)
    async with Node(load_config(folder)) as node:
        await node.record_transaction(user_id="ada", kind="note", payload=1)
        await node.administration.move("node1", peer=f"127.0.0.1:{port}", http=None, timeout_s=60)
    texts = [one.text for one in doctor.examine(folder, timeout_s=5)]
    assert f"peer port {port} is free" in texts


def test_unrestricted_and_expiring_tokens_are_named(folder):
    file, record, now = folder / "access.toml", frozenset({Right.RECORD}), datetime.now(UTC)
    add_client(file, "strict", record, ["shop-*"], expires=now + timedelta(days=15))
    add_client(file, "reader", frozenset({Right.READ}), ["shop-*"], strict_ids=False)
    add_client(file, "loose", record, ["shop-*"], strict_ids=False)
    add_client(file, "soon", record, expires=now + timedelta(days=13))
    add_client(file, "past", record, expires=now - timedelta(days=1))
    configure(folder, http_port=free_ports(1)[0], access_file="access.toml")
    loose, soon, past = (
        one.text for one in doctor.examine(folder, timeout_s=5) if one.check == "tokens"
    )
    assert loose.startswith("loose is scoped to some users but can probe")
    assert ("soon expires at" in soon, "past expired at" in past) == (True, True)


def test_only_scoped_tokens_with_transfer_or_any_booking_date_are_named(folder):
    file = folder / "access.toml"
    add_client(file, "customer", frozenset({Right.TRANSFER}), ["eve*"], booking_days=0)
    add_client(file, "payer", frozenset({Right.PAY}), ["ada*"])
    add_client(file, "service", frozenset({Right.TRANSFER}), all_accounts=True)
    configure(folder, http_port=free_ports(1)[0], access_file="access.toml")
    text, dates = (one.text for one in doctor.examine(folder, timeout_s=5) if one.check == "tokens")
    assert dates.startswith("payer is scoped to some users but can choose any booking date")
    assert text.startswith("customer is scoped to some users but has the right `transfer`")


BACKUPS = {"backup_repository": "s3://acme/ledger", "backup_interval_s": 60}


def with_settings(node, *settings):
    others = [
        msgspec.structs.replace(node.member, name=f"node{n}", public_key=bytes([n]) * 32)
        for n in range(2, len(settings) + 1)
    ]
    node.membership = Membership((node.member, *others))
    health = {
        member: MemberHealth(MemberState.IN_STEP, version=VERSION, settings=own)
        for member, own in zip(node.membership.members, settings, strict=True)
    }
    node._member_status = lambda member: MemberStatus(member, "follower", None, health[member])
    return node


@pytest.mark.parametrize(
    ("settings", "code", "check", "words"),
    [
        ((BACKUPS, BACKUPS), ExitCode.OK, None, ""),
        ((BACKUPS, BACKUPS | {"audit_all_writes": "true"}), ExitCode.OK, None, ""),  # version 0.6
        (
            (BACKUPS | {"audit_all_writes": "true"}, BACKUPS | {"audit_all_writes": "false"}),
            ExitCode.OK,
            "shared settings",
            "audit_all_writes is true on node1 but false on node2",
        ),
        (({}, {}), ExitCode.OK, "backups", "no member has a backup_repository"),
        ((BACKUPS, None), ExitCode.OK, "settings", "the settings of node2 were not compared"),
        (
            (BACKUPS, {}, BACKUPS),
            ExitCode.FAILED,
            "backup settings",
            'backup_repository is "s3://acme/ledger" on node1, node3 but not set on node2',
        ),
        (
            (BACKUPS, BACKUPS | {"backup_interval_s": 5}),
            ExitCode.OK,
            "backup settings",
            "backup_interval_s is 60 on node1 but 5 on node2",
        ),
        (
            (BACKUPS | {"postgres_dsn": "host=a"}, BACKUPS | {"postgres_dsn": "host=b"}),
            ExitCode.OK,
            "PostgreSQL settings",
            '"host=a" on node1 but "host=b" on node2',
        ),
        (
            (BACKUPS, BACKUPS | {"witnesses": ["key http://w"]}),
            ExitCode.OK,
            "witness settings",
            "witnesses is not set on node1",
        ),
    ],
)
def test_settings_that_differ_between_members_are_reported(folder, settings, code, check, words):
    with serving(with_settings(healthy_node(), *settings)) as [url]:
        configure(folder, http_port=int(url.rpartition(":")[2]))
        found = findings(folder, code)
    about_settings = [name for name in found if "settings" in name or name == "backups"]
    assert ([check] if check else []) == about_settings
    assert check is None or words in found[check]["text"]


@pytest.mark.parametrize("right", ["read", "administer"])
def test_only_administrators_receive_the_settings(tmp_path, folder, monkeypatch, right):
    token = add_client(folder / "access.toml", "ops", frozenset({Right(right)}))
    configure(folder, http_port=0, access_file="access.toml")
    monkeypatch.setenv("BITNEXUS_TOKEN", token)
    node = with_settings(healthy_node(), BACKUPS)
    with serving(node, credentials=Credentials(load_config(folder))) as [url]:
        configure(folder, http_port=int(url.rpartition(":")[2]))
        assert (right == "read") == ("settings" in findings(folder, ExitCode.OK))
        assert "acme" not in run("member", "list", "--node", url, "--json").stdout


@pytest.mark.asyncio
async def test_advice_in_format_4_ends_the_warning_about_a_token_of_the_file(tmp_path, monkeypatch):
    async with token_cluster(tmp_path, 1) as cluster:
        config, server = cluster.configs[0], cluster.servers[0]
        add_client(config.access_file, "payer", frozenset({Right.PAY}), ["ada*"])
        server._renew()
        await cluster.issue("loose", users="bob*", strict_ids=False)
        configure(config.data_dir, http_port=server.port, access_file="access.toml")
        monkeypatch.setenv("BITNEXUS_TOKEN", cluster.secrets["admin"])

        async def advice():
            found = await asyncio.to_thread(doctor.examine, config.data_dir, timeout_s=60)
            return [one.text for one in found if one.check == "tokens"]

        dates, ids = await advice()
        assert "no booking days: payer. Replace them with `bitnexus token issue`" in dates
        assert "lack strict ids: loose." in ids
        await cluster.revoke("payer")
        await cluster.revoke("loose")
        assert ["no valid token needs a replacement"] == await advice()
        await cluster.issue("controller")
        add_client(config.access_file, "controller", frozenset({Right.PAY}), all_accounts=True)
        server._renew()
        (shared,) = await advice()
        assert shared.startswith("two valid tokens are named controller")
        remove_client(config.access_file, "controller")
        server._renew()
        assert ["no valid token needs a replacement"] == await advice()


def listed_token(name, issued_index=None):
    issued = None if issued_index is None else {"by": "admin", "index": issued_index}
    fields = dict.fromkeys(["users", "expires", "booking_days", "revoked"])
    return fields | {
        "name": name,
        "digest": "ab" * 32,
        "status": "valid",
        "may": ["read"],
        "strict_ids": False,
        "issued": issued and issued | {"timestamp": "2025-01-01T00:00:00.000000Z"},
    }


def advice_about(folder, monkeypatch, first, second):
    """Check a list of tokens whose pages are as of the blocks 5 and 7."""
    pages = [
        {"tokens": first, "next": "chain-100", "read_index": 5},
        {"tokens": second, "next": None, "read_index": 7},
    ]
    monkeypatch.setattr(doctor, "get", lambda *_, **__: (200, msgspec.json.encode(pages.pop(0))))
    configure(folder, http_port=0, access_file="access.toml")
    return [found.text for found in doctor._valid_tokens(load_config(folder), None, 1)]


def test_a_rotation_between_two_pages_is_no_shared_name(folder, monkeypatch):
    advice = advice_about(folder, monkeypatch, [listed_token("a", 2)], [listed_token("a", 7)])
    assert ["no valid token needs a replacement"] == advice


def test_many_shared_names_are_counted(folder, monkeypatch):
    names = [f"till-{number}" for number in range(40)]
    in_chain = [listed_token(name, 5) for name in names]
    *shown, rest = advice_about(folder, monkeypatch, list(map(listed_token, names)), in_chain)
    assert 10 == len(shown)
    assert "further names that belong to two valid tokens: 30" == rest
