"""`bitnexus node recover --unsafe`: plans a forced recovery, and performs it with `--yes`."""

import shlex
from collections.abc import Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Annotated, Final

import typer

from bitnexus.cluster.cli.node_options import LOCATION, JsonOption, UntilOption, with_options
from bitnexus.cluster.errors import CommandError, ExitCode, cleaning_up
from bitnexus.cluster.offline.restore import open_source
from bitnexus.cluster.output import print_line, write_json
from bitnexus.cluster.recovery.copies import span_text
from bitnexus.cluster.recovery.procedure import (
    RecoveryRequest,
    RecoveryResult,
    member_names,
    run_recovery,
)
from bitnexus.cluster.recovery.tokens import RecoveredTokens
from bitnexus.node.api.messages.serializers import time_text
from bitnexus.node.protocol.token_types import DIGEST_PREFIX
from bitnexus.node.recovery.copies.copy import Span

_SHOWN_NAMES: Final = 20


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoveryOptions:
    """The fields of `RecoveryRequest` that `node recover` and `cluster restore` share."""

    ignores_responding: Annotated[
        bool,
        typer.Option(
            "--although-they-answer",
            help="Recover even if other members respond. This can cause split brain.",
        ),
    ] = False
    replaces_production: Annotated[
        bool,
        typer.Option(
            "--replace-production",
            help="Recover with a backup repository or PostgreSQL even if other members respond. "
            "They will stop, or lose their copy.",
        ),
    ] = False
    ignores_postgres: Annotated[
        bool,
        typer.Option(
            "--ignore-postgres",
            help="Skip the comparison with the PostgreSQL database, and discard its newer blocks.",
        ),
    ] = False
    ignores_repository: Annotated[
        bool,
        typer.Option(
            "--ignore-repository",
            help="Recover even if all or part of the backup repository is unreadable, and discard "
            "the newer blocks that cannot be appended.",
        ),
    ] = False
    defers_audit: Annotated[
        bool,
        typer.Option(
            "--defer-audit",
            help="Trust the node's own blocks, and check the decisions in all other blocks later, "
            "while the node serves.",
        ),
    ] = False


@with_options()
@cleaning_up()
def recover_command(
    *,
    data_dir: Annotated[Path, typer.Option(help="The data directory of the surviving node.")],
    unsafe: Annotated[
        bool,
        typer.Option(
            "--unsafe",
            help="Required. Accept that transactions stored only on other nodes are lost.",
        ),
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", help="Perform the recovery. Without it, only show the plan.")
    ] = False,
    from_backup: Annotated[
        str | None,
        typer.Option(metavar=LOCATION, help="Replace the node's lost chain with this backup."),
    ] = None,
    until: UntilOption = None,
    recovery_key: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Recover as a new node, with the recovery key."),
    ] = None,
    choices: RecoveryOptions,
    as_json: JsonOption = False,
) -> None:
    """Force a single-node cluster from a stopped node after permanent quorum loss.

    Committed transactions may be lost, so use this only if the other nodes will never run again.
    Among the surviving nodes of the newest incarnation, choose the node whose last block has the
    highest term. Break a tie by the longest chain. Newer blocks in the node's backup repository
    and PostgreSQL are verified and appended first. Without --yes, nothing is changed.
    """
    if not unsafe:
        detail = "recovery may lose committed transactions. Read docs/operate/forced-recovery.md"
        raise CommandError(f"{detail}, then pass --unsafe", ExitCode.USAGE)
    if until is not None and from_backup is None:
        raise CommandError("--until requires --from-backup", ExitCode.USAGE)
    request = RecoveryRequest(
        is_confirmed=yes,
        backup=from_backup,
        until=until,
        recovery_key=recovery_key,
        **asdict(choices),
    )
    source = None if request.backup is None else open_source(request.backup, request.until)
    result = run_recovery(data_dir, request, source)
    if as_json:
        write_json(recovery_document(result))
    else:
        print_plan(result, request)
        _print_next_step(result, data_dir, request)


def recovery_document(result: RecoveryResult) -> dict[str, object]:
    """Return the plan and the result of a recovery as a JSON document."""
    recovery, block, copies = result.recovery, result.block, result.copies
    return {
        "done": block is not None,
        "member": recovery.member.name,
        "last_term": recovery.last_term,
        "last_index": recovery.last_index,
        "last_hash": recovery.last_hash.hex(),
        "commit_index": recovery.commit_index,
        "incarnations": [
            {"index": index, "hash": block_hash.hex()}
            for index, block_hash in recovery.incarnations
        ],
        "given_up": [member.name for member in recovery.given_up],
        "answering": [member.name for member in result.alive],
        "new_term": recovery.new_term,
        "index": recovery.last_index + 1,
        "incarnation": None if block is None else block.hash.hex(),
        "postgres_blocks": copies.postgres and copies.postgres.blocks,
        "postgres_transactions": copies.postgres and copies.postgres.transactions,
        "repository_blocks": copies.repository and copies.repository.blocks,
        "repository_transactions": copies.repository and copies.repository.transactions,
        "repository_error": copies.repository_error,
        "discarded": [
            {"option": option, "blocks": loss.blocks, "transactions": loss.transactions}
            for option, loss in copies.discarded.items()
        ],
        "refusal": copies.refusal,
        "last_timestamp": time_text(recovery.last_timestamp_us),
        "valid_tokens": result.tokens.valid,
        "blocked_tokens": result.tokens.blocked,
    }


def _print_copies(result: RecoveryResult, request: RecoveryRequest) -> None:
    copies = result.copies

    def summary(added: Span | None, otherwise: str) -> str:
        if added is None:
            return otherwise
        if not added.blocks:
            return "has no newer block"
        checked = "unverified" if request.defers_audit else "verified"
        return f"adds {span_text(added, 'newer block')}, {checked} and included below"

    if copies.refusal is not None:
        print_line("  repository      DIFFERS from the chain, so --yes will be refused")
        return
    if result.repository is not None and request.until is None:
        found = summary(copies.repository, "NOT COMPARED: unreadable")
        if copies.repository is not None and copies.repository_error is not None:
            found = f"PARTLY UNREADABLE: the readable part {found}"
        print_line(f"  repository      {'IS EMPTY' if copies.is_repository_empty else found}")
    if copies.repository_error is not None:
        print_line("                  Keep it, and set backup_repository to a new location")
    skipped = "not compared, because node.toml has no postgres_dsn"
    if request.ignores_postgres:
        skipped = "NOT COMPARED: it may hold the only copy of newer blocks, so keep its data"
    print_line(f"  PostgreSQL      {summary(copies.postgres, skipped)}")
    for option, loss in copies.discarded.items():
        print_line(f"  discarded       {span_text(loss)}, because of {option}")


def print_plan(result: RecoveryResult, request: RecoveryRequest) -> None:
    """Print the recovery plan and its consequences."""
    recovery, backup = result.recovery, request.backup
    name, last = recovery.member.name, recovery.last_index
    given_up = member_names(recovery.given_up)
    tail = last - recovery.commit_index
    who = name if request.recovery_key is None else f"The new node {name}"
    print_line(
        f"{who} becomes the only member, without the consent of {given_up or 'any other node'}."
    )
    _print_copies(result, request)
    for number, (index, block_hash) in enumerate(recovery.incarnations):
        print_line(f"  {'' if number else 'incarnations':15} block {index}, {block_hash.hex()}")
    print_line(f"  last block      of term {recovery.last_term}, block {last}")
    print_line(f"                  {time_text(recovery.last_timestamp_us)}")
    print_line(f"                  {recovery.last_hash.hex()}")
    witness = name if backup is None else "the restored chain"
    print_line(f"  committed       through block {recovery.commit_index}, according to {witness}")
    if tail:
        blocks = f"blocks {recovery.commit_index + 1} to {last}" if tail > 1 else f"block {last}"
        print_line(f"  force-committed {blocks}, even if never replicated to a majority")
    losers = given_up if given_up and backup is None else "any node"
    print_line(f"  lost            anything that {losers} recorded after block {last},")
    print_line("                  even if a client has a receipt for it")
    _print_tokens(result.tokens, time_text(recovery.last_timestamp_us))
    if given_up:
        print_line(
            f"  removed         {given_up}: their keys and data directories can never rejoin."
        )
        print_line("                  Keep the directories: they may have the only copy of lost")
        print_line("                  blocks. Add new nodes with `bitnexus cluster add`, or,")
        print_line("                  without a cluster directory, `bitnexus node init --join`")
    print_line(
        f"  new incarnation starts at block {last + 1}; the old members cannot connect to it."
    )
    print_line("                  If a majority of them runs again, the result is split brain")
    if result.repository is not None:
        print_line(f"  old members that back up to {result.repository} will stop.")
        print_line("                  For a drill, remove backup_repository from node.toml")
    if request.defers_audit:
        print_line("  verification    deferred: the running node checks signatures and decisions")
    if result.alive:
        print_line(f"  RESPONDING      {member_names(result.alive)}")
    if request.until is not None:
        print_line(f"  backups         if {backup} has later blocks, it rejects the new branch.")
        print_line("                  Keep it, and set backup_repository to a new location")
    if (block := result.block) is not None:
        print_line(f"Done: block {block.index} begins the incarnation {block.hash.hex()}")


def _print_next_step(result: RecoveryResult, data_dir: Path, request: RecoveryRequest) -> None:
    block, backup, key = result.block, request.backup, request.recovery_key
    source = "" if backup is None else f" --from-backup {shlex.quote(backup)}"
    source += "" if request.until is None else f" --until {result.recovery.last_index}"
    source += " --ignore-postgres" if request.ignores_postgres else ""
    source += " --ignore-repository" if request.ignores_repository else ""
    source += " --defer-audit" if request.defers_audit else ""
    source += "" if key is None else f" --recovery-key {shlex.quote(str(key))}"
    if result.copies.refusal is not None:
        print_line("Nothing was changed. Follow the warning before you pass --yes.")
        return
    if block is None:
        if backup is None:
            print_line("Compare this plan on all surviving nodes that list the newest incarnation.")
            print_line(
                "Choose the node whose last block has the highest term, and break a tie by the"
            )
            print_line("longest chain. Any other node may lack acknowledged transactions.")
        else:
            print_line(
                "If a node still has its chain, or a newer backup exists, use that to lose less."
            )
        print_line("Nothing was changed. If the other members are permanently lost, run:")
        print_line(f"  bitnexus node recover --unsafe --yes --data-dir {data_dir}{source}")
        return
    print_line(f"next: bitnexus node run --data-dir {data_dir}")


def _print_tokens(tokens: RecoveredTokens, last_time: str) -> None:
    """Print the tokens as lines of a recovery plan."""
    if tokens.valid:
        print_line(f"  valid tokens    {_token_names(tokens.valid)}, and those in the access file.")
        print_line(f"                  Revocations after {last_time} are lost, so repeat them")
    for one in tokens.blocked:
        print_line(f"  blocked token   {one.name or '(no name)'}, revoked by {one.revoked_by}")
        print_line(f"                  {DIGEST_PREFIX}{one.digest}")
    if tokens.blocked:
        print_line("                  The access file keeps these discarded revocations. Check")
        print_line("                  each author, and run `bitnexus token revoke sha256:DIGEST`")


def _token_names(names: Sequence[str]) -> str:
    more = len(names) - _SHOWN_NAMES
    return ", ".join(names[:_SHOWN_NAMES]) + (f" and {more:,} more (see --json)" * (more > 0))
