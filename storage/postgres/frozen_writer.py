"""Ends the session of a writer that has stopped sending while it holds the writer lock.

The kernel of a frozen process still answers keepalives, so PostgreSQL would keep its lock forever.
No server timeout fits. `idle_in_transaction_session_timeout` does not apply during a COPY,
`statement_timeout` does not interrupt a COPY that waits for data, and `transaction_timeout` would
also end a slow copy. Another writer therefore watches the session and terminates it. That is always
safe, because PostgreSQL rolls the transaction back.

PostgreSQL lets a role inspect and terminate its own sessions, also behind a pooler.
"""

from typing import Final

from psycopg import AsyncConnection, errors

from bitnexus.storage.postgres.schema import LOCK_KEY, CheckpointError

FROZEN_S: Final = 15.0
"""How long the server must have waited for the writer's next statement or COPY message."""
MESSAGE_BYTES: Final = 32 << 10
"""The size of a COPY message, as in psycopg's `write_row`. Only a whole message shows progress."""
_WAITING_WRITER: Final = """
    SELECT pid, concat_ws(' ', pid, extract(epoch FROM state_change), bytes_processed) AS position
    FROM pg_locks JOIN pg_stat_activity USING (pid) LEFT JOIN pg_stat_progress_copy USING (pid)
    WHERE (locktype, classid, objid, objsubid) = ('advisory', %s, %s, 2) AND granted
        AND pg_stat_activity.datname = current_database()
        AND xact_start IS NOT NULL AND wait_event = 'ClientRead'
"""
"""Finds the lock's holder if it waits for its client. Any input changes its `position`."""
_TERMINATE: Final = f"""
    SELECT pg_terminate_backend(pid) FROM ({_WAITING_WRITER}) AS writer WHERE position = %s
"""  # noqa: S608 - interpolates only a constant
"""Compares the position again, because a pooler may have given the session to another client."""


class FrozenWriterWatch:
    """Tracks the holder of the writer lock for a writer that failed to take that lock."""

    def __init__(self, connection: AsyncConnection) -> None:
        self._connection = connection
        self._position: str | None = None
        self._since_s = 0.0

    async def terminate_if_frozen(self, now_s: float) -> int | None:
        """Terminate the holder if it has sent nothing for `FROZEN_S`, and return its backend's pid.

        Call this repeatedly, outside a transaction. Raises CheckpointError or psycopg.Error.
        """
        try:
            cursor = await self._connection.execute(_WAITING_WRITER, LOCK_KEY)
        except errors.InsufficientPrivilege:
            return None  # the holder is probably working, and the alarm for the lag covers the rest
        pid, position = await cursor.fetchone() or (None, None)
        if position != self._position:
            self._position = position
            self._since_s = now_s
        if position is None or now_s - self._since_s < FROZEN_S:
            return None
        try:
            cursor = await self._connection.execute(_TERMINATE, (*LOCK_KEY, position))
        except errors.InsufficientPrivilege as error:
            raise CheckpointError(
                f"a frozen writer blocks the PostgreSQL copy, and this role cannot end its session "
                f"({error.diag.message_primary}). As a superuser, run: "
                f"SELECT pg_terminate_backend({pid});"
            ) from error
        return pid if cursor.rowcount else None
