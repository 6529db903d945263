"""Backups to a real S3 server that throttles, fails, pages its listings or forbids overwriting."""

import itertools
import os
import re
import socket
import struct
import threading
from datetime import timedelta
from types import SimpleNamespace

import pytest

from bitnexus.node.recovery.repository import repository as repository_module
from bitnexus.node.recovery.repository import s3 as s3_module
from bitnexus.node.recovery.repository.errors import RepositoryUnavailableError
from bitnexus.node.recovery.repository.repository import Listing, open_repository, segment_name
from tests.node.archive_stage import bytes_of
from tests.node.cli_stage import run
from tests.node.recovery.repository.stage import back_up, restored, try_backup
from tests.s3_fixture import forward, s3_error


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    pause = timedelta(milliseconds=1)
    backoff = {"init_backoff": pause, "max_backoff": 2 * pause}
    monkeypatch.setitem(s3_module.RETRIES, "backoff", backoff)


def is_listing(path):
    return "list-type" in path


def reset(request):
    request.connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    os.close(request.connection.detach())


def send_head(request):
    """Send the real response without its body, and return that body."""
    status, headers, body = request.forward()
    request.send_response_only(status)
    for name, value in headers:
        if name.lower() in {"etag", "last-modified"}:
            request.send_header(name, value)
    request.send_header("Content-Length", str(len(body)))
    request.end_headers()
    return body


def cut_body(request):
    if request.command == "GET" and request.forward()[0] == 200:
        request.wfile.write(send_head(request)[:-1])


@pytest.mark.parametrize(
    "fault",
    [
        pytest.param(lambda _: s3_error(503, "SlowDown"), id="slow-down"),
        pytest.param(lambda _: s3_error(429, "TooManyRequests"), id="too-many-requests"),
        pytest.param(lambda _: s3_error(500, "InternalError"), id="internal-error"),
        pytest.param(lambda _: s3_error(400, "RequestTimeout"), id="request-timeout"),
        pytest.param(lambda _: None, id="closed-connection"),
        pytest.param(reset, id="reset"),
        pytest.param(cut_body, id="cut-body"),
    ],
)
def test_every_request_is_retried(s3, member_chain, node_at, tmp_path, fault):
    counters = {}

    def fail_every_other_attempt(request):
        counter = counters.setdefault((request.command, request.path), itertools.count())
        return request.forward() if next(counter) % 2 else fault(request)

    s3.respond = fail_every_other_attempt
    assert 31 == back_up(node_at(30), s3.location)["new_blocks"]
    assert bytes_of(member_chain.blocks) == restored(s3.location, tmp_path / "new")


@pytest.mark.parametrize("fault", [reset, lambda _: s3_error(409, "ConditionalRequestConflict")])
def test_retries_of_an_upload_are_limited(s3, fault):
    s3.respond = fault
    with pytest.raises(RepositoryUnavailableError):
        open_repository(s3.location).objects.create("name", b"content")
    assert 1 + s3_module.RETRIES["max_retries"] == len(s3.requests)


def test_a_conflict_is_permanent_for_a_read(s3):
    s3.respond = lambda _: s3_error(409, "InvalidBucketState")
    with pytest.raises(RepositoryUnavailableError, match="InvalidBucketState"):
        open_repository(s3.location).objects.read("name")
    assert 1 == len(s3.requests)


def test_a_listing_that_is_retried_yields_each_name_once(s3):
    objects, names = open_repository(s3.location).objects, [f"{n:03}" for n in range(102)]
    for name in names:
        objects.create(name, b"content")
    s3.requests.clear()
    s3.respond = lambda request: (
        s3_error(400, "RequestTimeout")
        if len(s3.requests) == 2
        else request.forward_unsigned(query="&max-keys=101")
    )
    assert names == list(objects.names(""))


def test_a_download_may_be_slow_but_not_silent(s3, monkeypatch):
    open_repository(s3.location).objects.create("name", content := bytes(15))
    monkeypatch.setattr(s3_module, "_REQUEST_TIMEOUT", timedelta(seconds=1))
    monkeypatch.setitem(s3_module.RETRIES, "retry_timeout", timedelta(0))
    is_over = threading.Event()

    def stall_then_trickle(request):
        pause_s = None if len(s3.requests) == 1 else 0.1
        for byte in send_head(request):
            if not is_over.wait(pause_s):
                request.wfile.write(bytes([byte]))

    s3.requests.clear()
    s3.respond = stall_then_trickle
    try:
        assert content == open_repository(s3.location).objects.read("name")
    finally:
        is_over.set()


def test_an_upload_whose_response_is_lost_is_not_repeated(s3, member_chain, node_at, tmp_path):
    def lose_success(request):
        response = request.forward()
        is_stored = request.command == "PUT" and response[0] == 200
        return s3_error(500, "InternalError") if is_stored else response

    s3.respond = lose_success
    assert 30 == back_up(node_at(30), s3.location)["through"]
    assert bytes_of(member_chain.blocks) == restored(s3.location, tmp_path / "new")


def test_a_conflict_with_an_upload_that_then_fails_is_retried(s3, member_chain, node_at, tmp_path):
    def conflict_once(request):
        is_first = s3.requests.count(("PUT", request.path)) == 1 and request.command == "PUT"
        return s3_error(409, "ConditionalRequestConflict") if is_first else request.forward()

    s3.respond = conflict_once
    assert 31 == back_up(node_at(30), s3.location)["new_blocks"]
    assert bytes_of(member_chain.blocks) == restored(s3.location, tmp_path / "new")


def test_an_outage_fails_the_run_and_the_next_run_continues(s3, member_chain, node_at, tmp_path):
    node = node_at(30)
    s3.respond = lambda one: s3_error(503, "SlowDown") if len(s3.requests) > 8 else one.forward()
    result = try_backup(node, s3.location)
    assert (30, f"{s3.location}: SlowDown: injected") == (result.code, result.error)
    assert 30 == run("verify", "--repository", s3.location).code  # an outage is not damage
    s3.respond = lambda request: request.forward()
    assert 0 < back_up(node, s3.location)["new_blocks"] < 31
    assert bytes_of(member_chain.blocks) == restored(s3.location, tmp_path / "new")


def test_a_backup_lists_one_page_and_a_restore_lists_all(s3, member_chain, node_at, tmp_path):
    node = node_at(30)
    back_up(node, s3.location)
    s3.requests.clear()
    back_up(node, s3.location)
    assert ["GET", "GET", "GET", "PUT", "GET", "GET"] == [method for method, _ in s3.requests]
    s3.respond = lambda one: (
        one.forward_unsigned(query="&max-keys=2") if is_listing(one.path) else one.forward()
    )
    s3.requests.clear()
    assert bytes_of(member_chain.blocks) == restored(s3.location, tmp_path / "new")
    assert sum(is_listing(path) for _, path in s3.requests) >= 3


def test_a_bucket_that_forbids_overwriting_and_deleting_works(s3, member_chain, node_at, tmp_path):
    def write_once(request):
        is_new = request.command == "PUT" and forward(s3.upstream, "HEAD", request.path)[0] == 404
        is_allowed = is_new or request.command == "GET"
        return request.forward() if is_allowed else s3_error(403, "AccessDenied")

    s3.respond = write_once
    back_up(node_at(10), s3.location)
    back_up(node_at(30), s3.location)
    assert bytes_of(member_chain.blocks) == restored(s3.location, tmp_path / "new")


def test_a_server_without_conditional_writes_is_refused(s3, node_at):
    s3.respond = lambda request: request.forward_unsigned(without=["if-none-match"])
    node = node_at(10)
    for _ in range(2):
        result = try_backup(node, s3.location)
        assert (30, True) == (result.code, "ignores If-None-Match" in result.error)
    assert not any("block-" in path for _, path in s3.requests)


def test_a_copy_on_a_server_without_conditional_writes_is_refused(s3, node_at):
    back_up(node_at(10), s3.location)
    s3.respond = lambda request: request.forward_unsigned(without=["if-none-match"])
    result = try_backup(node_at(30), s3.location)
    assert (30, True) == (result.code, "ignores If-None-Match" in result.error)
    assert not any("block-11" in path for _, path in s3.requests)


@pytest.mark.parametrize("page_names", [4, 1_000])
def test_an_unsorted_listing_gives_the_same_results(
    s3, member_chain, node_at, tmp_path, monkeypatch, page_names
):
    def list_oldest_first(request):
        status, headers, body = request.forward()
        rows = re.findall(rb"<Contents>.*?</Contents>", body) if is_listing(request.path) else []
        return status, headers, body.replace(b"".join(rows), b"".join(reversed(rows)))

    monkeypatch.setattr(repository_module, "PAGE_NAMES", page_names)
    s3.respond = list_oldest_first
    back_up(node_at(20), s3.location)
    node = node_at(30)
    assert 10 == back_up(node, s3.location)["new_blocks"]
    assert segment_name(0) == next(open_repository(s3.location).objects.names("segments"))
    assert "behind" not in run("verify", "--repository", s3.location, "--backup-of", node).stdout
    assert bytes_of(member_chain.blocks[:26]) == restored(
        s3.location, tmp_path / "new", "--until", 25
    )


@pytest.mark.parametrize("is_directory", [True, False])
def test_a_listing_continues_at_any_block(s3, tmp_path, monkeypatch, is_directory):
    monkeypatch.setattr(repository_module, "PAGE_NAMES", 2)
    objects = open_repository(str(tmp_path / "local") if is_directory else s3.location).objects
    starts = [90_000, 30_001, 30_000, 29_999, 20_005, 10_000, 9_999, 7, 0]
    for first in starts:
        objects.create(segment_name(first), b"segment")
    listing = Listing(objects)
    assert 30_001 == listing.known_from
    for through in (*starts, 100_000, 50_000, 20_004, 15_000, 6):
        assert [first for first in starts if first <= through] == list(listing.starts(through))


def test_disorder_after_a_sorted_first_page_is_an_error(monkeypatch):
    monkeypatch.setattr(repository_module, "PAGE_NAMES", 2)
    names = [segment_name(first) for first in (30, 20, 0, 10)]
    objects = SimpleNamespace(names=lambda _, **_after: iter(names))
    assert [30, 20, 0] == list(itertools.islice(Listing(objects).starts(), 3))
    with pytest.raises(RepositoryUnavailableError, match=r"block-10\.zst out of order"):
        list(Listing(objects).starts())


def test_line_breaks_and_empty_variables_are_ignored(s3, node_at, monkeypatch):
    for name in ("AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, f"{os.environ[name]}\r\n")
    for name in ("ENDPOINT_URL_S3", "ENDPOINT", "SESSION_TOKEN", "DEFAULT_REGION", "ALLOW_HTTP"):
        monkeypatch.setenv(f"AWS_{name}", "")
    monkeypatch.setenv("AWS_REGION", "\n")
    assert 2 == back_up(node_at(2), s3.location)["through"]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ACCESS_KEY_ID", "two\nlines"),
        ("AWS_SESSION_TOKEN", "two\nlines"),
        ("AWS_REGION", "two words"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:two"),
        ("AWS_ENDPOINT_URL", "http://127.0.0.1:99999/two"),
    ],
)
def test_an_invalid_variable_is_named_without_its_value(s3, node_at, monkeypatch, name, value):
    monkeypatch.setenv(name, value)
    result = try_backup(node_at(2), s3.location)
    assert (30, True, False) == (result.code, name in result.error, "two" in result.error)
    assert [] == s3.requests


def test_a_wrong_key_is_reported_without_the_key(s3, node_at, monkeypatch):
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong-secret")
    result = try_backup(node_at(10), s3.location)
    assert (30, True) == (result.code, "SignatureDoesNotMatch" in result.error)
    assert "wrong-secret" not in result.error


def test_other_aws_variables_do_not_conflict(s3, node_at, monkeypatch):
    others = {"ALLOW_HTTP": "true", "CHECKSUM_ALGORITHM": "sha256", "BUCKET": "x", "PROFILE": "x"}
    for name, value in others.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    assert 2 == back_up(node_at(2), s3.location)["through"]


def test_a_missing_bucket_is_reported(s3):
    result = run("verify", "--repository", "s3://missing/ledger")
    assert (30, True) == (result.code, "NoSuchBucket" in result.error), result


def test_a_read_only_key_cannot_back_up(s3, node_at):
    s3.respond = lambda one: (
        one.forward() if one.command == "GET" else s3_error(403, "AccessDenied")
    )
    result = try_backup(node_at(10), s3.location)
    assert (30, True) == (result.code, "AccessDenied" in result.error)
