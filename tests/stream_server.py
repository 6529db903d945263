"""A stream server for tests that leaves no socket open.

`asyncio.Server.close` leaves connections open, and leaks a connection that it is still accepting.
The resulting ResourceWarning fails whichever test is running at the next garbage collection.
"""

import asyncio
from contextlib import asynccontextmanager


@asynccontextmanager
async def stream_server(handle, **options):
    """Yield a server on a free loopback port. On exit, close it and abort its connections."""
    connections = []

    def accept(reader, writer):
        connections.append((writer.get_extra_info("socket"), writer))
        return handle(reader, writer)

    server = await asyncio.start_server(accept, "127.0.0.1", 0, **options)
    try:
        yield server
    finally:
        for listener in server.sockets:
            asyncio.get_running_loop().remove_reader(listener)
        for _ in range(5):  # asyncio needs several iterations to set up an accepted socket
            await asyncio.sleep(0)
        server.close()
        for connection, writer in connections:
            if connection.fileno() >= 0:
                writer.transport.abort()
        await asyncio.sleep(0)  # a transport closes its socket in the next iteration
