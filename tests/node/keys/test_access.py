"""Parsing the access file, and editing it with `bitnexus token`."""

import errno
import os
import subprocess
import sys

import pytest

from bitnexus.cluster.errors import ExitCode
from bitnexus.node.config import ConfigError
from bitnexus.node.keys import access
from bitnexus.node.keys.access import (
    ApiClient,
    add_client,
    changes_between,
    clients_digest,
    digest_of,
    load_clients,
    remove_client,
)
from bitnexus.node.protocol.rights import ALL_RIGHTS, Right
from tests.node.cli_stage import run

DIGEST = "sha256:" + "ab" * 32
ENTRY = f'[shop]\ntoken = "{DIGEST}"\nmay = ["record"]\n'


def test_a_client_is_identified_by_its_token(tmp_path):
    """A token finds its client and rights, but the token itself is not stored."""
    file = tmp_path / "access.toml"
    first = add_client(file, "a", ALL_RIGHTS, all_accounts=True)
    file.chmod(0o640)
    second = add_client(file, "b", frozenset({Right.READ}))
    clients = load_clients(file)
    assert ApiClient("a", ALL_RIGHTS) == clients[digest_of(first.encode())]
    assert ApiClient("b", frozenset({Right.READ})) == clients[digest_of(second.encode())]
    assert first not in file.read_text()
    assert 0o640 == file.stat().st_mode & 0o777, "the node can still read it"


@pytest.mark.parametrize(
    ("text", "key", "detail"),
    [
        ("a = 1", "a", "expected object, got int"),
        ("['a b']", "a b", "letters, digits, _ and -"),
        (
            ENTRY.replace('["record"]', "[]"),
            "shop.may",
            "must list at least one of record, read, pay, manage",
        ),
        (ENTRY.replace('["record"]', '["write"]'), "shop.may[0]", "invalid enum value 'write'"),
        (ENTRY.replace("may", "can"), "shop.can", "is not a known client setting"),
        (ENTRY.replace("sha256:", ""), "shop.token", "must be a token digest"),
        (ENTRY.replace("token =", "#"), "shop.token", "is missing"),
        (ENTRY + ENTRY.replace("shop", "bank"), "bank.token", "is the same as the token of shop"),
        (ENTRY + ENTRY, "", "is not valid TOML"),
        (ENTRY + 'users = "a"', "shop.users", "expected array, got str"),
        (ENTRY + "users = []", "shop.users", "is empty"),
        (ENTRY + 'users = ["a", "*"]', "shop.users[1]", "matches everything"),
        (ENTRY + 'users = ["*a"]', "shop.users[0]", "may have a * only at its end"),
        (ENTRY + 'users = ["a**"]', "shop.users[0]", "may have a * only at its end"),
        (ENTRY + 'users = [""]', "shop.users[0]", "must not be empty"),
        (ENTRY + 'users = ["a\\u0000*"]', "shop.users[0]", "must not contain a NUL"),
        (ENTRY + f'users = ["{"é" * 129}"]', "shop.users[0]", "has more than 256 bytes"),
        (
            ENTRY.replace('["record"]', '["read", "administer"]') + 'users = ["a"]',
            "shop.users",
            "cannot be combined with the administer right",
        ),
        (
            ENTRY.replace('["record"]', '["read", "lock"]') + 'users = ["a"]',
            "shop.users",
            "cannot be combined with the lock right",
        ),
        pytest.param("a = " + "[" * 10_000, "", "is not valid TOML", id="deep"),
        pytest.param("a = " + "9" * 5_000, "", "is not valid TOML", id="long"),
    ],
)
def test_a_mistake_is_named(tmp_path, text, key, detail):
    """The error names the file and the client."""
    file = tmp_path / "access.toml"
    file.write_text(text)
    with pytest.raises(ConfigError) as caught:
        load_clients(file)
    assert (file, key) == (caught.value.file, caught.value.key)
    assert detail in caught.value.detail


def test_the_command_adds_one_client_after_the_other(tmp_path):
    """The token is shown once and never written; a name that is taken changes nothing."""
    file = tmp_path / "access.toml"
    first = run("token", "new", "shop", "--may", "record", "--file", file, "--json").document
    second = run("token", "new", "ops", "--may", "read", "--may", "administer", "--file", file)
    clients = {one.name: one.rights for one in load_clients(file).values()}
    assert {"shop": {Right.RECORD}, "ops": {Right.READ, Right.ADMINISTER}} == clients
    assert digest_of(first["token"].encode()) in load_clients(file)
    shown = second.stdout.partition("once): ")[2].partition("\n")[0]
    assert digest_of(shown.encode()) in load_clients(file)

    before = file.read_bytes()
    taken = run("token", "new", "shop", "--may", "read", "--file", file)
    assert "shop: already exists" in taken.error
    for wrong in (("a b", "--may", "read"), ("a", "--may", "write"), ("a",)):
        refused = run("token", "new", *wrong, "--file", file)
        assert refused.code in {ExitCode.USAGE, ExitCode.CONFIG}
    assert before == file.read_bytes()


@pytest.mark.parametrize(
    ("pattern", "user_id", "is_held"),
    [
        ("shop-*", "shop-1", True),
        ("shop-*", "shop-", True),
        ("shop-*", "shop", False),
        ("shop-*", "Shop-1", False),
        ("shop-*", " shop-1", False),
        ("shop-*", "a shop-1", False),
        ("shop-*", "shop-*", True),
        ("alice", "alice", True),
        ("alice", "alice2", False),
        ("alice", "alice\n", False),
        ("a.c", "abc", False),
        ("[ab]*", "a", False),
        ("[ab]*", "[ab]c", True),
        ('a\n"\\\x7f\u202e\U0001f980*', 'a\n"\\\x7f\u202e\U0001f980/%2F', True),
        ("\u00e9", "e\u0301", False),
    ],
)
def test_a_client_is_scoped_to_users_by_exact_match(tmp_path, pattern, user_id, is_held):
    file = tmp_path / "access.toml"
    add_client(file, "shop", frozenset({Right.RECORD}), [pattern])
    (client,) = load_clients(file).values()
    assert is_held == (user_id in client.users)
    assert [pattern] == client.users.patterns
    assert (frozenset(), {Right.RECORD}) == (client.rights, client.rights_for_users)


def test_an_invalid_pattern_creates_no_client(tmp_path):
    file = tmp_path / "access.toml"
    for pattern in ("", "*", "a*b", "\udcff"):
        refused = run("token", "new", "shop", "--may", "read", "--user", pattern, "--file", file)
        assert ExitCode.CONFIG == refused.code
    assert [] == list(tmp_path.iterdir())


WRITTEN = """\
# Who is let in. Ask Ann before you change this.

[ann]  # her laptop
token = "sha256:{0}1"
may = ["record", "read"]

# The till, since May.
[ "shop" ]
token = "sha256:{0}2"
# it never reads
may = [
    "record",
]
# Bob's script
[bob]
token = "sha256:{0}3"
may = ["read"]  # [shop] is another one
# the end
""".format("a" * 63)


def test_removing_a_client_keeps_comments_and_order(tmp_path):
    file = tmp_path / "access.toml"
    file.write_text(WRITTEN)
    remove_client(file, "shop")
    above, _, rest = WRITTEN.partition('[ "shop" ]')
    below = rest[rest.index("# Bob's") :]
    assert f"{above}\n{below}# revoked sha256:{'a' * 63}2\n" == file.read_text()
    remove_client(file, "ann")
    remove_client(file, "bob")
    left = [line for line in file.read_text().splitlines() if line]
    assert [
        "# Who is let in. Ask Ann before you change this.",
        "# The till, since May.",
        "# Bob's script",
        "# the end",
        *(f"# revoked sha256:{'a' * 63}{last}" for last in "213"),
    ] == left
    assert {} == load_clients(file)
    add_client(file, "shop", ALL_RIGHTS, all_accounts=True)
    assert left[-1] in file.read_text()


@pytest.mark.parametrize(
    "text",
    [
        'shop = {{token = "sha256:{0}", may = ["read"]}}\n{1}',
        'shop.token = "sha256:{0}"\nshop.may = ["read"]\n{1}',
        '{1}["shop"]\r\nmay = ["read"]\r\ntoken = "sha256:{0}"\r\n',
    ],
)
def test_a_client_is_removed_however_it_is_written(tmp_path, text):
    file = tmp_path / "access.toml"
    file.write_bytes(text.format("cd" * 32, ENTRY.replace("shop", "bank")).encode())
    remove_client(file, "shop")
    assert ["bank"] == [client.name for client in load_clients(file).values()]


def test_a_client_whose_lines_cannot_be_isolated_is_kept(tmp_path):
    file = tmp_path / "access.toml"
    text = f'"\\u0073hop" = {{token = "{DIGEST}", may = ["read"]}}\n'
    file.write_text(text)
    result = run("token", "remove", "shop", "--file", file)
    assert ExitCode.CONFIG == result.code
    assert "edit the file by hand" in result.error
    assert text == file.read_text()


def test_concurrent_commands_lose_no_client(tmp_path):
    file = tmp_path / "access.toml"
    for number in range(5):
        add_client(file, f"old{number}", ALL_RIGHTS, all_accounts=True)
    script = (
        "import sys\n"
        "from pathlib import Path\n"
        "from bitnexus.node.keys.access import Right, add_client, remove_client\n"
        "file = Path(sys.argv[1])\n"
        "for number in range(5):\n"
        "    add_client(file, f'new{sys.argv[2]}-{number}', frozenset({Right.READ}))\n"
        "remove_client(file, 'old' + sys.argv[2])\n"
    )
    running = [
        subprocess.Popen([sys.executable, "-c", script, str(file), str(number)])
        for number in range(4)
    ]
    assert [0] * 4 == [one.wait() for one in running]
    names = {client.name for client in load_clients(file).values()}
    assert {"old4"} | {f"new{one}-{number}" for one in range(4) for number in range(5)} == names


def test_a_command_waits_a_limited_time_for_the_lock(tmp_path, monkeypatch):
    monkeypatch.setattr(access, "_LOCK_TIMEOUT_S", 0)
    file = tmp_path / "access.toml"
    with access._locked(file):
        result = run("token", "new", "shop", "--may", "read", "--file", file)
    assert (ExitCode.CONFIG, False) == (result.code, file.exists())
    assert "another command has held access.toml.lock" in result.error


def test_a_symlink_to_the_access_file_is_preserved(tmp_path):
    (tmp_path / "shared").mkdir()
    link, file = tmp_path / "access.toml", tmp_path / "shared" / "access.toml"
    link.symlink_to(file)
    add_client(link, "a", ALL_RIGHTS, all_accounts=True)
    add_client(file, "b", ALL_RIGHTS, all_accounts=True)
    remove_client(link, "a")
    assert link.is_symlink()
    assert ["b"] == [client.name for client in load_clients(file).values()]


@pytest.mark.parametrize("fault", [errno.EBUSY, errno.ENOSPC])
def test_a_file_that_cannot_be_replaced_stays_as_it_is(tmp_path, monkeypatch, fault):
    file = tmp_path / "access.toml"
    file.write_text(ENTRY)

    def refuse(*_):
        raise OSError(fault, os.strerror(fault))

    monkeypatch.setattr("pathlib.Path.replace", refuse)
    for command in (("new", "ops", "--may", "read"), ("remove", "shop")):
        result = run("token", *command, "--file", file)
        assert ExitCode.CONFIG == result.code
        assert ("is a bind mount" in result.error) == (fault == errno.EBUSY)
    assert ENTRY == file.read_text()
    assert {"access.toml", "access.toml.lock"} == {one.name for one in tmp_path.iterdir()}


def test_clients_are_listed_and_removed(tmp_path):
    file = tmp_path / "access.toml"
    add_client(file, "ops", ALL_RIGHTS, all_accounts=True)
    add_client(file, "shop", frozenset({Right.RECORD}), ["shop-*", "a\x1b[2J"])
    shown = run("token", "list", "--file", file)
    rights = ["record", "read", "pay", "manage", "transfer", "administer"]
    assert ["client may users expires", f"ops {', '.join(rights)} all never"] == [
        " ".join(line.split()) for line in shown.stdout.splitlines()[:2]
    ]
    assert r"'a\x1b[2J', 'shop-*'" in shown.stdout
    assert {
        "clients": [
            {"client": "ops", "may": rights, "users": None}
            | {"strict_ids": False, "expires": None, "booking_days": None},
            {"client": "shop", "may": ["record"], "users": ["a\x1b[2J", "shop-*"]}
            | {"strict_ids": True, "expires": None, "booking_days": None},
        ]
    } == run("token", "list", "--file", file, "--json").document
    assert "Removed ops from" in run("token", "remove", "ops", "--file", file).stdout
    gone = run("token", "remove", "ops", "--file", file)
    assert (ExitCode.NOT_FOUND, True) == (gone.code, "ops: no such client" in gone.error)
    removed = run("token", "remove", "shop", "--file", file, "--json").document
    assert {"client": "shop", "file": str(file)} == removed
    assert {} == load_clients(file)


def test_the_difference_of_two_files_lists_client_names(tmp_path):
    one, other = tmp_path / "one.toml", tmp_path / "other.toml"
    for file in (one, other):
        for name in ("same", "token", *(["gone"] if file is one else ["new", "new2"])):
            add_client(file, name, frozenset({Right.READ}))
    same = one.read_text().split("\n\n")[0]
    other.write_text(other.read_text().replace(other.read_text().split("\n\n")[0], same))
    before, after = load_clients(one), load_clients(other)
    assert {"added": "new,new2", "removed": "gone", "other_token": "token"} == changes_between(
        before, after
    )
    one.write_text(ENTRY)
    other.write_text(ENTRY.replace("record", "read") + 'users = ["a"]')
    assert {"other_rights": "shop", "other_users": "shop"} == changes_between(
        load_clients(one), load_clients(other)
    )
    assert {"added": "shop"} == changes_between(None, load_clients(one))


def test_digest_depends_on_every_permission_but_not_on_layout(tmp_path):
    def digest(text):
        (tmp_path / "access.toml").write_text(text)
        return clients_digest(load_clients(tmp_path / "access.toml"))

    other = ENTRY.replace("shop", "bank").replace("ab", "cd")
    assert digest(ENTRY + other) == digest(f"# a comment\n{other}\n\n{ENTRY}")
    variants = [
        *("", ENTRY, ENTRY + other, ENTRY.replace("ab", "cd"), ENTRY.replace("record", "read")),
        *(ENTRY + 'users = ["a"]', ENTRY + 'users = ["a*"]'),
        *(ENTRY + 'users = ["a", " strict-ids"]', ENTRY + "expires = 2999-01-01T00:00:00Z"),
    ]
    assert len(variants) == len(set(map(digest, variants)))
