"""How every command ends: exit code, one line of error on stderr, signals. Relies on nothing."""

from __future__ import annotations

import signal
import sys
import time
from contextlib import contextmanager
from enum import IntEnum, unique
from typing import TYPE_CHECKING, Final

from bitnexus.node.printable import printable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from types import FrameType


@unique
class ExitCode(IntEnum):
    """What a script can tell from the exit code of `bitnexus`. The numbers never change meaning."""

    OK = 0
    FAILED = 1
    """Anything without a code of its own."""
    USAGE = 2
    """An unknown command or option, or a value that is none."""
    CONFIG = 3
    """node.toml, genesis.json or identity.key is absent or wrong, or they do not fit together."""
    PORT_IN_USE = 4
    """An HTTP or peer port is taken, or the address is not this machine's."""
    FOLDER_IN_USE = 5
    """Another process runs on this data folder."""
    FOLDER_UNWRITABLE = 6
    """The data folder cannot be made or written."""
    FOLDER_FOREIGN = 7
    """The folder has content, and it is not what this command makes."""
    OTHER_SHAPE = 8
    """The folder holds a cluster of another size or of other addresses."""
    OTHER_CLUSTER = 9
    """Files of different clusters are in one folder, or a database holds another cluster."""
    INSECURE_HTTP = 10
    """HTTP on an address that others reach, without `--insecure-http`."""
    CORRUPT = 11
    """The chain is damaged, or a rule of the protocol was broken."""
    DISK_FAILED = 12
    """The disk refused a write or a read."""
    NO_LEADER = 13
    """No leader within the time allowed."""
    POSTGRES = 14
    """PostgreSQL cannot be started or reached."""
    UNREACHABLE = 15
    """No node answers at any address given, or none of them can do it now."""
    REFUSED = 16
    """The ledger refused: bad input, or the id is taken by other content."""
    NOT_FOUND = 17
    """There is no such block, member or client, or the transaction is not committed."""
    UNKNOWN_FATE = 18
    """No answer in time: it may be recorded, or the cluster changed. Ask again with the same id, or
    look at the members."""
    VERIFY_FAILED = 19
    """`verify`, `proof` or `head` found something wrong, or what a chain should be restored from
    does not hold."""
    OPTIMISED = 20
    """Started under `python -O`, which removes the assertions that guard the ledger."""
    ALREADY_THERE = 21
    """A file that must not be overwritten is there, or what a file holds is recorded already."""
    INPUT = 22
    """An input file is absent or a line of it is no transaction."""
    LOST_CHAIN = 23
    """The chain of a node that has run before is gone: its identity must not run again."""
    CHANGE_REFUSED = 24
    """The cluster does not make this change of its members, now or ever; the message says why."""
    NOT_PROMOTED = 25
    """`--wait-timeout` is over: the new member was added and does not vote yet."""
    INSECURE_CLIENTS = 26
    """A client port for everybody on an address that others reach, without `--insecure-clients`."""
    LEDGER_FULL = 27
    """The disks of the cluster are full: nothing was recorded. Make room; no restart is needed."""
    NOT_ALLOWED = 28
    """The nodes do not know the client's token, or it may not do that."""
    HUNG_UP = 129
    """Stopped by SIGHUP, as when its terminal was closed, and cleaned up."""
    INTERRUPTED = 130
    """Stopped by Ctrl-C."""
    TERMINATED = 143
    """Stopped by SIGTERM, and cleaned up."""


NO_INDEX: Final = "is neither a block's index, counted from 0, nor its hash in hex, nor latest"
"""What is said of what should name a block and does not."""


_KINDS: Final = {
    ExitCode.FAILED: "IndexerFailedError LedgerClientError StorageError TimeoutError",
    ExitCode.USAGE: "UsageError",
    ExitCode.CONFIG: "ConfigError GenesisError IdentityError",
    ExitCode.PORT_IN_USE: "ListenError TransportError",
    ExitCode.FOLDER_IN_USE: "DataFolderInUseError",
    ExitCode.FOLDER_UNWRITABLE: "OSError",
    ExitCode.FOLDER_FOREIGN: "FormatVersionError",
    ExitCode.OTHER_CLUSTER: "CheckpointClusterError ClusterMismatchError WrongClusterError",
    ExitCode.CORRUPT: "BrokenChainError DamagedBlockError DamagedStoreError",
    ExitCode.DISK_FAILED: "IndexDiskFailedError NoSpaceError StorageFailedError",
    ExitCode.POSTGRES: "CheckpointError",
    ExitCode.UNREACHABLE: "UnavailableError",
    ExitCode.REFUSED: "ExportError InvalidContentError InvalidTransactionError "
    "RecoveryRefusedError RejectedError",
    ExitCode.NOT_FOUND: "NoClientError NotFoundError",
    ExitCode.UNKNOWN_FATE: "UnknownChangeFateError UnknownOutcomeError",
    ExitCode.VERIFY_FAILED: "BackupError NotProvedError",
    ExitCode.ALREADY_THERE: "TargetExistsError",
    ExitCode.INPUT: "ScenarioError",
    ExitCode.LOST_CHAIN: "LostChainError",
    ExitCode.CHANGE_REFUSED: "ChangeRefusedError",
    ExitCode.LEDGER_FULL: "LedgerFullError",
    ExitCode.NOT_ALLOWED: "AccessError",
}
"""What ends a command with one line, by the names of the classes: no command imports what it does
not use to say what went wrong. What is not here is a fault of the program's own."""
_OURS: Final = ("bitnexus.", "builtins")
"""Where they are from: typer, too, has a UsageError."""
_CODES: Final = {name: code for code, names in _KINDS.items() for name in names.split()}
_WORDS: Final = {
    "AccessError": "{0}; BITNEXUS_TOKEN names the token to show",
    "ChangeRefusedError": "{0.reason}: {0}",
    "LedgerFullError": "{0}; make room on the disks, the nodes go on by themselves",
    "UnknownChangeFateError": "{0}; to find out: `bitnexus member list`",
    "UnknownOutcomeError": "{0}; to find out, and to record it, run again with --id "
    "{0.transaction_id}",
}
_NOT_TRUSTED: Final = "CERTIFICATE_VERIFY_FAILED"
"""OpenSSL's word for it."""

_TWICE_S: Final = 1.0
"""A closed terminal may say so twice, and must not interrupt the cleaning up."""
ENDING: Final = {signal.SIGHUP: ExitCode.HUNG_UP, signal.SIGTERM: ExitCode.TERMINATED}


class CommandError(Exception):
    """Ends a command with one line on stderr and `exit_code`."""

    def __init__(self, message: str, exit_code: ExitCode) -> None:
        """Store the message as one line, with the passwords of its URLs hidden."""
        from bitnexus.node.client.http import hide_passwords

        super().__init__(hide_passwords(" ".join(message.split())))
        self.exit_code = exit_code


def exit_code_of(error: BaseException) -> ExitCode:
    """What a process ends with for this reason."""
    return _known_code(error) or ExitCode.FAILED


def _known_code(error: BaseException) -> ExitCode | None:
    """The code of the class that is nearest to the error's own."""
    ours = (kind for kind in type(error).__mro__ if kind.__module__.startswith(_OURS))
    return next((_CODES[kind.__name__] for kind in ours if kind.__name__ in _CODES), None)


def error_text(error: BaseException) -> str:
    """The error in words, with what to do about it where that is known."""
    text = _WORDS.get(type(error).__name__, "{0}").format(error)
    if _NOT_TRUSTED in text:
        text += "; SSL_CERT_FILE names the certificates to trust"
    return text


def command_error(error: BaseException) -> CommandError:
    """The error as a command ends with it."""
    return CommandError(error_text(error), exit_code_of(error))


@contextmanager
def known_errors(*, is_of_folder: bool = False) -> Iterator[None]:
    """Turn every error that is known into a CommandError.

    An OSError is known where it `is_of_folder`: elsewhere it may be a fault of the program's own.
    """
    try:
        yield
    except Exception as error:
        is_known = is_of_folder or not isinstance(error, OSError)
        if is_known and _known_code(error) is not None:
            raise command_error(error) from error
        raise


@contextmanager
def postgres_errors() -> Iterator[None]:
    """End the command where PostgreSQL, or what is in it, is at fault."""
    import psycopg

    from bitnexus.storage.postgres.schema import CheckpointError

    try:
        yield
    except (psycopg.Error, CheckpointError) as error:
        code = _known_code(error) or ExitCode.POSTGRES
        raise CommandError(f"PostgreSQL: {error}", code) from error


@contextmanager
def ended_by(end: Callable[[int, FrameType | None], None]) -> Iterator[None]:
    """Have SIGTERM and SIGHUP call `end`. For the main thread.

    What is ignored stays so: `nohup` asks for that.
    """
    taken = [one for one in ENDING if signal.getsignal(one) is signal.SIG_DFL]
    for one in taken:
        signal.signal(one, end)
    try:
        yield
    finally:
        for one in taken:
            if signal.getsignal(one) is end:
                signal.signal(one, signal.SIG_DFL)


@contextmanager
def cleaning_up() -> Iterator[None]:
    """Let SIGTERM and SIGHUP end a long command as Ctrl-C does, so that nothing is left behind."""
    heard_at = -_TWICE_S

    def end(number: int, _frame: FrameType | None) -> None:
        nonlocal heard_at
        now = time.monotonic()
        if now - heard_at >= _TWICE_S:
            heard_at = now
            sys.exit(ENDING[signal.Signals(number)])

    with ended_by(end):
        yield


def print_error(message: str) -> None:
    """Write one line on stderr."""
    sys.stderr.write(f"error: {printable(' '.join(message.split()))}\n")
