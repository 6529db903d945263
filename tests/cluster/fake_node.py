"""A fake node for supervisor tests that starts instantly and imports only the standard library.

Usage: `fake_node.py DATA_DIR`. It listens on the HTTP port in `node.toml`, writes its process id to
`pid`, reports `node1` as the leader in every response, and exits on SIGTERM. If the data directory
contains `exit-code`, it prints a line and exits with that code. If it contains `stubborn`, it
ignores SIGTERM.
"""

import json
import os
import signal
import socket
import sys
import tomllib
from pathlib import Path


def main(data_dir):
    """Serve until SIGTERM."""
    exit_code = data_dir / "exit-code"
    if exit_code.exists():
        sys.stderr.write(f"fake node cannot run in {data_dir}\n")
        return int(exit_code.read_text())
    stubborn = (data_dir / "stubborn").exists()
    signal.signal(signal.SIGTERM, signal.SIG_IGN if stubborn else lambda *_: os._exit(0))
    config = tomllib.loads((data_dir / "node.toml").read_text())
    answer = http_answer(config["name"])
    with socket.create_server((config["http_host"], config["http_port"])) as server:
        new = data_dir / "pid.new"
        new.write_text(str(os.getpid()))
        new.replace(data_dir / "pid")
        while True:
            connection, _ = server.accept()
            with connection:
                connection.recv(65_536)
                connection.sendall(answer)


def http_answer(name):
    """Return the raw response to `GET /api/v1/cluster`."""
    members = [{"name": f"node{n}", "role": "leader" if n == 1 else "follower"} for n in (1, 2, 3)]
    view = {"node": name, "leader": "node1", "term": 3, "members": members}
    body = json.dumps(view).encode()
    return b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%s" % (len(body), body)


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
