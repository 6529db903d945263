"""PostgreSQL connection errors are useful, and never contain any part of a password."""

import asyncio
import socket
import struct
import traceback
from contextlib import asynccontextmanager
from urllib.parse import quote

import psycopg
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from bitnexus.storage.postgres.connection import (
    ConnectionStringError,
    connect,
    parameters_of,
    without_passwords,
)

TEMPLATES = (
    "host={host} port=1 password={}",
    "host={host} password={} user=ada dbname=ledger",
    "password='{}' host={host}",
    "host={host} sslpassword={} password=other",
    "postgresql://ada:{}@{uri_host}/ledger",
    "postgres://ada:{}@{uri_host}:7,{uri_host}:8/ledger?connect_timeout=3",
    "postgresql://ada@{uri_host}/ledger?password={}",
    "postgresql://ada@{uri_host}/ledger?password={}&sslmode=disable",
    "postgresql://ada:{}@db.example.org/ledger",
    "postgresql://ada:12/{}@db.example.org/ledger",
    "postgresql://ada:{}@[::1/ledger",
    "postgresql+psycopg://ada:{}@db.example.org/ledger",
    "{}",
)
PASSWORDS = st.text("QXZ789 '\"\\@:/?#%&=[],;+é\t\n\0\udc80", min_size=4, max_size=12)
"""Characters that no message contains, and all that are special in a connection string."""


def substrings_of(password):
    """Return every substring of four characters."""
    return {password[start : start + 4] for start in range(len(password) - 3)}


def failure_text(dsn):
    """Return everything that a log could contain about the failed connection."""
    with pytest.raises(psycopg.Error) as caught:
        asyncio.run(connect(dsn))
    assert str(caught.value)
    assert "\n" not in str(caught.value)
    assert caught.value.__context__ is None
    return str(caught.value) + "".join(traceback.format_exception_only(caught.value))


@pytest.fixture
def no_resolver(monkeypatch):
    """Makes every name lookup fail without a query. Returns the list of requested names."""
    asked = []

    def refuse(host, *_arguments, **_options):
        asked.append(host)
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(socket, "getaddrinfo", refuse)
    return asked


@pytest.fixture
def nowhere(tmp_path, monkeypatch):
    """A directory without a socket, which is also set as the default PostgreSQL host."""
    monkeypatch.setenv("PGHOST", str(tmp_path))
    return str(tmp_path)


def test_errors_contain_no_part_of_a_password(nowhere, no_resolver):
    """The password may be anywhere in the string, and may make the string invalid."""

    @settings(max_examples=200, deadline=None)
    @given(st.sampled_from(TEMPLATES), PASSWORDS, st.booleans())
    def check(template, password, is_encoded):
        written = quote(password, safe="", errors="replace") if is_encoded else password
        dsn = template.replace("{host}", nowhere).replace("{uri_host}", quote(nowhere, safe=""))
        said = failure_text(dsn.replace("{}", written))
        assert not {run for run in substrings_of(password) | substrings_of(written) if run in said}

    check()
    assert set(no_resolver) <= {"db.example.org"}


@pytest.mark.parametrize(
    ("dsn", "words"),
    [
        ("host=h password=se cret", "a keyword is not followed by = (put single quotes"),
        ("host=h password='secret", "a quote is not closed"),
        ("postgresql://ada:se%cret@h/db", "a % is not followed by two hex digits (percent-encode"),
        (
            "postgresql://ada:se@cret@h/db",
            "there is an unescaped @ after the user name and password",
        ),
        (
            "postgresql://ada:12/cret@h/db",
            "there is an unescaped @ after the user name and password",
        ),
        ("postgresql://ada:secret/db", "the port is not a number from 0 to 65535"),
        ("postgresql://ada:98765/db", "the port is not a number from 0 to 65535"),
        ("postgresql+psycopg://ada:secret@h/db", "a URI must begin with postgresql://"),
        ("hots=h", "it contains an unknown keyword"),
        ("host=a;b", "the host is not a valid name, address or socket directory"),
    ],
)
def test_unparsable_string_is_reported_with_the_expected_syntax(dsn, words):
    """The error quotes nothing from the string."""
    with pytest.raises(ConnectionStringError) as caught:
        parameters_of(dsn)
    assert words in str(caught.value)
    assert "cret" not in str(caught.value)


@pytest.mark.parametrize(
    "dsn",
    [
        *(
            f"{keyword}= password=Q7Z9secret"
            for keyword in ("sslmode", "user", "dbname", "connect_timeout", "hostaddr", "service")
        ),
        "options= sslpassword=Q7Z9secret",
        "sslmode='require password = Q7Z9secret'",
        "sslmode=requirepassword=Q7Z9secret",
        "dbname=ledger;Password=Q7Z9secret",
        "user=ada;Pwd=Q7Z9secret",
        "host=/nowhere;password=Q7Z9secret",
        "dbname=postgresql://ada:Q7Z9secret@h/db",
        "postgresql:///ledger&password=Q7Z9secret",
        "postgresql:///ledger?sslmode=%20password%3DQ7Z9secret",
        "file:/etc/dsn password=Q7Z9secret",
    ],
)
def test_password_inside_another_value_is_refused_and_not_quoted(dsn, nowhere, no_resolver):
    assert "Q7Z9" not in failure_text(dsn)
    with pytest.raises(ConnectionStringError) as caught:
        without_passwords(dsn)
    assert "Q7Z9" not in str(caught.value)


def test_password_inside_a_value_from_the_environment_is_not_quoted(nowhere, monkeypatch):
    monkeypatch.setenv("PGSSLMODE", "require password=Q7Z9secret")
    assert "Q7Z9" not in failure_text("dbname=ledger")
    monkeypatch.delenv("PGSSLMODE")
    monkeypatch.setenv("PGHOST", f"{nowhere} password=Q7Z9secret")
    assert "Q7Z9" not in failure_text("dbname=ledger")


def test_values_that_only_resemble_a_password_are_accepted():
    dsn = "dbname=passwords options='-c password_encryption=md5' password='password=://a:b@'"
    assert "password=://a:b@" == parameters_of(dsn)["password"]


def test_error_names_each_host_and_its_cause(nowhere, no_resolver):
    """The error lists every host, and names a host that cannot be resolved."""
    said = failure_text(f"host={nowhere}/a,{nowhere}/b port=6001,6002 password=secret")
    for place in ("a/.s.PGSQL.6001", "b/.s.PGSQL.6002"):
        assert f'{place}" failed: No such file or directory' in said
    said = failure_text("postgresql://ada:secret@db.example.org:6003/ledger")
    assert "host db.example.org, port 6003: failed to resolve host" in said


def test_valid_connection_strings_are_accepted():
    """The cases are socket directories, zones, @ in names, several hosts and odd passwords."""
    password = "p@ss/w?rd:#[]%'\\ é"
    written = quote(password, safe="")
    parameters = parameters_of(
        f"postgresql://ada%40corp:{written}@h-1_a:1,[fe80::1%25eth0]:2/a%40b"
    )
    assert {
        "user": "ada@corp",
        "password": password,
        "host": "h-1_a,fe80::1%eth0",
        "port": "1,2",
        "dbname": "a@b",
    } == parameters
    assert "ada@corp" == parameters_of("postgresql:///db?user=ada@corp&host=/tmp")["user"]
    assert {"host": "@abstract,/a@b"} == parameters_of("host=@abstract,/a@b")


@asynccontextmanager
async def answering(folder, answer):
    """Serve a socket in `folder` that requests a password and rejects it with `answer`."""

    async def serve(reader, writer):
        (size,) = struct.unpack(">i", await reader.readexactly(4))
        await reader.readexactly(size - 4)
        writer.write(b"R" + struct.pack(">ii", 8, 3))
        _, size = struct.unpack(">ci", await reader.readexactly(5))
        password = (await reader.readexactly(size - 4)).rstrip(b"\0")
        fields = b"SFATAL\0VFATAL\0C28P01\0M" + answer.replace(b"*", password) + b"\0\0"
        writer.write(b"E" + struct.pack(">i", len(fields) + 4) + fields)
        writer.close()

    async with await asyncio.start_unix_server(serve, folder / ".s.PGSQL.5432"):
        yield


@pytest.mark.parametrize(
    "source", ["password=Q7Z9secret", "passfile={}", "service=ledger", "env:DSN", ""]
)
def test_a_server_that_repeats_the_password_is_not_quoted(tmp_path, monkeypatch, source):
    """The password may come from any source, and other server messages are quoted unchanged."""
    passfile = tmp_path / "passfile"
    passfile.write_text("*:*:*:*:Q7Z9secret\n")
    passfile.chmod(0o600)
    (tmp_path / "services").write_text("[ledger]\npassword=Q7Z9secret\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    monkeypatch.setenv("DSN", f"host={tmp_path} user=ada password=Q7Z9secret")
    if not source:
        monkeypatch.setenv("PGPASSWORD", "Q7Z9secret")
    is_elsewhere = source.startswith("env:")
    dsn = source if is_elsewhere else f"host={tmp_path} user=ada {source.format(passfile)}"

    async def fail(answer):
        async with answering(tmp_path, answer):
            with pytest.raises(psycopg.OperationalError) as caught:
                await connect(dsn)
        return str(caught.value)

    said = asyncio.run(fail(b'authentication failed for "ada" with "*"'))
    assert f"host {tmp_path}, port 5432: authentication failed" == said
    said = asyncio.run(fail(b'role "ada" may not log in'))
    assert said.endswith('FATAL:  role "ada" may not log in')


def test_connection_string_can_come_from_a_file_or_the_environment(tmp_path, monkeypatch):
    """The string is read again each time, and errors state what is wrong with its source."""
    file = tmp_path / "dsn"
    monkeypatch.setenv("LEDGER", "host=h password='a b'")
    file.write_text("postgresql://ada:secret@h/db\n")
    assert {"host": "h", "password": "a b"} == parameters_of("env:LEDGER")
    assert "secret" == parameters_of(f"file:{file}")["password"]
    for given_dsn, words in {
        "env:NOT_THERE": "the environment variable NOT_THERE is not set",
        "env:host=h password=secret": "env: must be followed by a variable name$",
        "file:dsn": "file: must be followed by an absolute path$",
        f"file:{file}.old": "No such file",
        f"file:{tmp_path}": "Is a directory",
    }.items():
        with pytest.raises(ConnectionStringError, match=words):
            parameters_of(given_dsn)
    file.write_bytes(b"\n")
    with pytest.raises(ConnectionStringError, match="is empty"):
        parameters_of(f"file:{file}")
    file.write_bytes(b"\xff")
    with pytest.raises(ConnectionStringError, match="not UTF-8"):
        parameters_of(f"file:{file}")


def test_a_string_is_shown_without_its_passwords():
    """A string without a password is shown unchanged."""
    assert "host=/tmp  user=ada" == without_passwords("host=/tmp  user=ada")
    shown = without_passwords("postgresql://ada:secret@h:7/db?sslpassword=other&sslmode=require")
    expected = {"user": "ada", "host": "h", "port": "7", "dbname": "db", "sslmode": "require"}
    assert expected == parameters_of(shown)
    assert "env:LEDGER" == without_passwords("env:LEDGER")


def test_invalid_host_name_is_never_resolved():
    """The resolver cannot even encode such a name."""
    expected = "host a..b, port 5432: the host name is invalid"
    assert failure_text("host=a..b password=secret").startswith(expected)
