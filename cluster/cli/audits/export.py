"""`bitnexus export`: copies the committed chain to a file."""

import asyncio
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Final, Literal

import typer

from bitnexus.cluster.calls import open_client
from bitnexus.cluster.cli.node_options import (
    JsonOption,
    NewFileOption,
    TimeoutOption,
    node_urls,
    with_options,
)
from bitnexus.cluster.errors import CommandError, ExitCode, cleaning_up, error_text
from bitnexus.cluster.files import require_text_suffix
from bitnexus.cluster.offline.audit import rebuild_block
from bitnexus.cluster.offline.backup import chain_in, committed_index, warn_of_duplicate
from bitnexus.cluster.offline.export import ExportError, StoredSource, What, export
from bitnexus.cluster.offline.export_proof import proof_path
from bitnexus.cluster.offline.freshness import require_current, wait_until_current
from bitnexus.cluster.output import counted, print_result, progress_bar, warn
from bitnexus.consensus.block import Block, InvalidBlockError, check_content
from bitnexus.node.client.errors import LedgerClientError, UnavailableError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import ConfigError, load_config
from bitnexus.node.keys.identity import IdentityError, load_identity
from bitnexus.node.protocol.shapes import BlockDetail
from bitnexus.storage.paths import is_file

_AHEAD: Final = 16
"""The number of blocks that are requested concurrently."""


class NodeSource:
    """An export source that reads blocks from a running node over HTTP. Close it after use."""

    def __init__(self, url: str, *, timeout_s: float) -> None:
        """Find the last committed block with a linearizable read. Raises LedgerClientError."""
        self._ledger = open_client([url], timeout_s=timeout_s)
        self._runner = asyncio.Runner()
        try:
            self.through = self._runner.run(_confirmed_index(self._ledger))
        except BaseException:
            self.close()
            raise

    def block(self, index: int) -> Block:
        """Fetch and verify one block. Raises LedgerClientError or ExportError."""
        return _encoded(self._runner.run(self._ledger.block(index)))

    def blocks_from(self, first: int) -> Iterator[Block]:
        """Yield verified blocks from index `first`. Raises LedgerClientError or ExportError."""
        for start in range(first, self.through + 1, _AHEAD):
            indexes = range(start, min(start + _AHEAD, self.through + 1))
            yield from map(_encoded, self._runner.run(_blocks(self._ledger, indexes)))

    def signed_head(self, size: int) -> str | None:
        """Return the node's signed head for the first `size` blocks, or None if unavailable."""
        try:
            return self._runner.run(self._ledger.head(size)).note
        except LedgerClientError:
            return None  # the proof then uses the last block's signature

    def close(self) -> None:
        """Close the connections."""
        self._runner.run(self._ledger.aclose())
        self._runner.close()


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportOptions:
    """Options of `bitnexus export`."""

    data_dir: Annotated[
        Path | None,
        typer.Option(help="A node's data directory, or a backup. The node may be running."),
    ] = None
    node: Annotated[
        str | None,
        typer.Option(
            "--node",
            metavar="URL",
            help="Export from a running node instead. The cluster must have a leader.",
        ),
    ] = None
    timeout: TimeoutOption = 10.0
    what: Annotated[
        Literal["blocks", "transactions"], typer.Option(help="The record type to export.")
    ] = "transactions"
    output: NewFileOption
    resume: Annotated[
        bool, typer.Option("--resume", help="Continue an earlier export to the same file.")
    ] = False
    uncommitted: Annotated[
        bool,
        typer.Option(
            "--uncommitted",
            help="Also export the last blocks of --data-dir, whose commit it has not recorded.",
        ),
    ] = False
    as_json: JsonOption = False


@with_options()
@cleaning_up()
def export_command(*, options: ExportOptions) -> None:
    """Export the committed chain as JSON Lines, one line per block or transaction.

    A resumed export produces the same bytes as an uninterrupted one.

    A chain with a reused id is exported with a warning, but no node can be restored from that copy.
    """
    data_dir, node, output, what = options.data_dir, options.node, options.output, options.what
    require_text_suffix(output, ".jsonl")
    if data_dir is not None and node is None:
        where: Path | str = data_dir
    elif node is not None and data_dir is None:
        (where,) = node_urls([node])
    else:
        raise CommandError("specify exactly one of --data-dir and --node", ExitCode.USAGE)
    if options.uncommitted and (node is not None or options.resume):
        raise CommandError("--uncommitted cannot be used with --node or --resume", ExitCode.USAGE)
    secret = _secret_of(where) if isinstance(where, Path) else None
    try:
        with (
            _opened(where, options) as (source, stale),
            progress_bar(f"export {what}", total=source.through + 1) as move,
        ):
            through = source.through
            lines, own = export(
                source,
                output,
                what=What(what),
                may_resume=options.resume,
                on_block=lambda index: move(index + 1),
                secret=secret,
                signed_head=source.signed_head if isinstance(source, NodeSource) else None,
                on_duplicate=warn_of_duplicate,
            )
    except FileExistsError as error:
        there = error.filename or output
        detail = f"{there} already exists and was not changed"
        if is_file(Path(there)):
            detail += ". Use --resume to continue it"
        raise CommandError(detail, ExitCode.ALREADY_THERE) from error
    except OSError as error:  # a failed write has no file name
        advice = "; use --resume to continue" if error.filename is None else ""
        detail = f"{error.filename or output}: {error.strerror or error}{advice}"
        raise CommandError(detail, ExitCode.FOLDER_UNWRITABLE) from error
    file, proof = str(output.absolute()), str(proof_path(output.absolute()))
    written = f"{counted(lines, 'line')} written in this run"
    print_result(
        {"file": file, "through": through, "lines": lines, "proof": proof, "cluster_records": own},
        f"{output} contains all {what} through block {through}; {written}",
        f"including {counted(own, 'internal transaction')} of the user cluster",
        f"the proof is in {proof_path(output)}; check it with "
        f"`bitnexus verify --export {output} --cluster-id HEX`",
        as_json=options.as_json,
    )
    require_current(stale, "the export")


@contextmanager
def _opened(
    where: Path | str, options: ExportOptions
) -> Iterator[tuple[StoredSource | NodeSource, str | None]]:
    """Yield the source, and the reason why it may lack committed blocks."""
    if isinstance(where, Path) and options.uncommitted:
        with chain_in(where) as chain:
            if (committed := committed_index(chain, where)) < chain.last_index:
                warn(f"the blocks after block {committed} may never have been committed")
            yield StoredSource(chain, chain.last_index), None
    elif isinstance(where, Path):
        with chain_in(where) as chain:
            stale = wait_until_current(chain, where)
            yield StoredSource(chain, committed_index(chain, where)), stale
    else:
        with closing(NodeSource(where, timeout_s=options.timeout)) as source:
            yield source, None


def _secret_of(data_dir: Path) -> bytes | None:
    """Return the node's key, which authenticates export resume points, or None if unusable."""
    try:
        config = load_config(data_dir)
        return bytes(load_identity(config.identity_file).signing_key)
    except ConfigError, IdentityError:
        return None


async def _confirmed_index(ledger: LedgerClient) -> int:
    """Return the index of a linearizable read, which covers every acknowledged transaction."""
    try:
        return (await ledger.history_page("cluster", limit=1)).read_index
    except UnavailableError as error:
        raise CommandError(
            f"the node cannot confirm that it has the newest blocks: {error_text(error)}. Try "
            "another node, or export the blocks on its disk with --data-dir",
            ExitCode.UNREACHABLE,
        ) from error


async def _blocks(ledger: LedgerClient, indexes: range) -> list[BlockDetail]:
    return await asyncio.gather(*(ledger.block(index) for index in indexes))


def _encoded(detail: BlockDetail) -> Block:
    """Rebuild a block from its JSON form. Raises ExportError if it fails verification."""
    try:
        block = rebuild_block(detail, detail.stored_decisions)
        check_content(block)
    except InvalidBlockError as error:
        raise ExportError(f"block {detail.index} from the node is invalid: {error}") from error
    if block.hash.hex() != detail.hash:
        raise ExportError(f"block {detail.index} from the node does not match its hash")
    return block
