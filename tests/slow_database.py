"""A loopback proxy that delays the connections to a test's PostgreSQL until an event is set."""

import select
import socket
import threading
from contextlib import contextmanager, suppress
from socketserver import ThreadingTCPServer

from psycopg.conninfo import conninfo_to_dict, make_conninfo


@contextmanager
def slow_database(dsn):
    """Yield the proxy's DSN, and the event that lets the database respond."""
    responding = threading.Event()
    path = "{host}/.s.PGSQL.{port}".format(**conninfo_to_dict(dsn))

    def forward(client, *_):
        responding.wait()
        with socket.socket(socket.AF_UNIX) as database, suppress(OSError):
            database.connect(path)
            peers = {client: database, database: client}
            while data := (source := select.select(list(peers), [], [])[0][0]).recv(1 << 16):
                peers[source].sendall(data)

    with ThreadingTCPServer(("127.0.0.1", 0), forward) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield make_conninfo(dsn, host="127.0.0.1", port=server.server_address[1]), responding
        finally:
            responding.set()
            server.shutdown()
