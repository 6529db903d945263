"""The blocking client in real uWSGI workers, which are forked without Python's hooks."""

import os
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

import httpx
import pytest

from tests.node.cli_stage import serving
from tests.node.fake_ledger import FakeNode

DEADLINE_S = 60
WORKERS = 4


@contextmanager
def uwsgi(url, tmp_path, *options):
    """Serve `wsgi_shop`, and yield its URL. Then shut down gracefully."""
    program = Path(sys.executable).with_name("pyuwsgi")
    with socket.create_server(("127.0.0.1", 0)) as listener, (tmp_path / "log").open("w") as log:
        command = [program, "--master", "--processes", str(WORKERS), "--need-app", *options]
        command += ["--http-socket", f"fd://{listener.fileno()}", "--master-fifo", "fifo"]
        command += ["--wsgi-file", Path(__file__).parent / "wsgi_shop.py"]
        process = subprocess.Popen(
            command,
            pass_fds=[listener.fileno()],
            cwd=tmp_path,
            env=os.environ | {"BITNEXUS_NODES": url},
            stdin=subprocess.DEVNULL,
            stderr=log,
            start_new_session=True,
        )
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
            (tmp_path / "fifo").write_text("q")
            process.wait(DEADLINE_S)
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            sys.stderr.write((tmp_path / "log").read_text())  # pytest shows it if the test fails


@pytest.mark.parametrize("options", ["", pytest.param("--threads 2", marks=pytest.mark.thorough)])
def test_workers_get_their_own_responses_and_exit_cleanly(tmp_path, options):
    with (
        serving(*[FakeNode()] * 3) as urls,  # with several URLs, a write starts a background search
        uwsgi(",".join(urls).replace("127.0.0.1", "localhost"), tmp_path, *options.split()) as url,
        httpx.Client(base_url=url, trust_env=False, timeout=DEADLINE_S) as http,
        ThreadPoolExecutor(2 * WORKERS) as pool,
    ):

        def pay(number):
            return http.get(f"/user{number}", headers={"connection": "close"}).json()

        answers = []
        while len(answers) < 120 or len({one["pid"] for one in answers}) < WORKERS:
            answers += pool.map(pay, range(len(answers), len(answers) + 40))
    assert [[one["id"]] for one in answers] == [one["found"] for one in answers]
    assert len(answers) == len({one["id"] for one in answers})
    log = (tmp_path / "log").read_text()
    assert "Traceback" not in log
    assert all(f"finalized {one['pid']}\n" in log for one in answers)
