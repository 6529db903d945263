"""Options and help of `bitnexus member` and `bitnexus transfer-leadership`."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from bitnexus.node.cli.errors import CommandError, ExitCode
from bitnexus.node.cli.group import OneLineGroup
from bitnexus.node.cli.key_options import key_or_file
from bitnexus.node.cli.node_options import ClientOptions, with_options
from bitnexus.node.cli.output import print_result

if TYPE_CHECKING:
    from bitnexus.node.api.shapes import NewMember

member_app = typer.Typer(
    cls=OneLineGroup, no_args_is_help=True, help="List and change the members of a cluster."
)

NameArgument = Annotated[str, typer.Argument(metavar="NAME", help="The member's name.")]
PeerOption = Annotated[
    str | None, typer.Option(metavar="HOST:PORT", help="The member's address for other nodes.")
]
HttpOption = Annotated[
    str | None, typer.Option(metavar="HOST:PORT", help="The member's address for HTTP clients.")
]
MemberFileOption = Annotated[
    Path, typer.Option("--file", metavar="FILE", help="The member.json that `node init` wrote.")
]
WaitOption = Annotated[
    bool, typer.Option("--wait", help="Show progress until the new member has caught up.")
]
WaitTimeoutOption = Annotated[
    float | None,
    typer.Option(
        metavar="SECONDS",
        min=0.001,
        help="With --wait: exit with code 25 after this time. (default: no limit)",
        show_default=False,
    ),
]


@member_app.command("list")
@with_options()
def member_list(*, nodes: ClientOptions) -> None:
    """List the members with their roles and addresses.

    The leader also reports the last block that each member has saved. A learner receives blocks but
    does not vote yet.
    """
    from bitnexus.node.cli.member_changes import show_members

    show_members(nodes)


@member_app.command("add")
@with_options(timeout=30.0)
def member_add(
    name: Annotated[
        str | None,
        typer.Argument(metavar="NAME", help="The new member's name. Omit it with --file."),
    ] = None,
    *,
    public_key: Annotated[
        str | None,
        typer.Option(
            metavar="KEY", help="The new member's public key, in hex or as a PEM or DER file."
        ),
    ] = None,
    peer: PeerOption = None,
    http: HttpOption = None,
    file: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Read the name, key and addresses from the member.json of `node init`.",
        ),
    ] = None,
    wait: WaitOption = False,
    wait_timeout: WaitTimeoutOption = None,
    nodes: ClientOptions,
) -> None:
    """Add a member as a learner. It is promoted to voter automatically once it has caught up.

    A node with `read_replica = true` stays a learner until `member promote`.
    You can start the new node before or after this command. With --wait, --json prints the change
    first, and the member after its promotion.
    """
    from bitnexus.node.cli.member_changes import add, change, wait_promoted

    _check_wait(wait=wait, wait_timeout=wait_timeout)
    new = _newcomer(name, public_key, peer, http, file)
    made = change(nodes, lambda ledger: add(ledger, new), f"added {new.name} as a learner")
    if wait:
        wait_promoted(nodes, new, made, wait_timeout)


@member_app.command("promote")
@with_options(timeout=30.0)
def member_promote(name: NameArgument, *, nodes: ClientOptions) -> None:
    """Promote a caught-up read replica or other learner to voter."""
    from bitnexus.node.cli.member_changes import change

    change(nodes, lambda ledger: ledger.promote_member(name), f"promoted {name} to voter")


@member_app.command("move")
@with_options(timeout=30.0)
def member_move(
    name: NameArgument, *, peer: PeerOption = None, http: HttpOption = None, nodes: ClientOptions
) -> None:
    """Change a member's addresses. An omitted address is left unchanged.

    Afterwards, update any addresses in the member's node.toml and restart the member.
    """
    from bitnexus.node.cli.member_changes import change

    if peer is None and http is None:
        raise CommandError("specify --peer, --http or both", ExitCode.USAGE)
    change(
        nodes,
        lambda ledger: ledger.move_member(name, peer=peer, http=http),
        f"changed the address of {name}",
    )


@member_app.command("remove")
@with_options(timeout=30.0)
def member_remove(name: NameArgument, *, nodes: ClientOptions) -> None:
    """Remove a member permanently. Its key can never rejoin. Stop its node afterwards."""
    from bitnexus.node.cli.member_changes import change

    change(nodes, lambda ledger: ledger.remove_member(name), f"removed {name}")


@member_app.command("replace")
@with_options(timeout=30.0)
def member_replace(
    old: Annotated[str, typer.Argument(metavar="OLD", help="The member to remove.")],
    *,
    file: MemberFileOption,
    wait: WaitOption = False,
    wait_timeout: WaitTimeoutOption = None,
    nodes: ClientOptions,
) -> None:
    """Remove the member OLD, then add the member in FILE as a learner.

    Use this for a node that has failed permanently or lost its disk: removing it first keeps the
    quorum from growing. To replace a running node, use `member add --wait` and then `member
    remove`, so that the cluster never shrinks.
    """
    from bitnexus.node.cli.member_changes import read_member, replace, wait_promoted

    _check_wait(wait=wait, wait_timeout=wait_timeout)
    new = read_member(file)
    made = replace(nodes, old, new)
    if wait:
        wait_promoted(nodes, new, made, wait_timeout)


@with_options()
def transfer_leadership(
    *,
    to: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The new leader. (default: the most up-to-date voter)"),
    ] = None,
    nodes: ClientOptions,
) -> None:
    """Transfer leadership to another voter, for example before maintenance."""
    leader = nodes.call(lambda ledger: ledger.transfer_leadership(to))
    print_result({"leader": leader}, f"{leader} is the leader", as_json=nodes.as_json)


def _check_wait(*, wait: bool, wait_timeout: float | None) -> None:
    if wait_timeout is not None and not wait:
        raise CommandError("--wait-timeout requires --wait", ExitCode.USAGE)


def _newcomer(
    name: str | None, public_key: str | None, peer: str | None, http: str | None, file: Path | None
) -> NewMember:
    """Return the new member specified by the options or the member file. Raises CommandError."""
    from bitnexus.node.api.shapes import NewMember
    from bitnexus.node.cli.member_changes import read_member

    if file is not None:
        if (name, public_key, peer, http) != (None, None, None, None):
            raise CommandError(
                "--file cannot be combined with NAME, --public-key, --peer or --http",
                ExitCode.USAGE,
            )
        return read_member(file)
    if name is None or public_key is None or peer is None or http is None:
        detail = "specify NAME, --public-key, --peer and --http, or --file"
        raise CommandError(detail, ExitCode.USAGE)
    return NewMember(
        name=name, public_key=key_or_file(public_key, "--public-key"), peer=peer, http=http
    )
