"""`bitnexus token issue`, `revoke` and `list --live`: manage the tokens of a running cluster."""

from collections.abc import Awaitable, Callable
from typing import Annotated

import typer

from bitnexus.cluster.cli.node_options import ClientOptions, with_options
from bitnexus.cluster.cli.operations.token_options import (
    AllAccountsOption,
    AnyIdOption,
    BookingDaysOption,
    ExpiresOption,
    MayOption,
    UserOption,
    parse_booking_days,
    parse_expiry,
    scope_text,
)
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import print_result, print_table, warn, write_json
from bitnexus.node.client.environment import TOKEN_VARIABLE
from bitnexus.node.protocol.token_types import DIGEST_PREFIX, ApiToken, TokenEvent
lazy from bitnexus.node.client.ledger import LedgerClient


@with_options()
def issue(
    name: Annotated[str, typer.Argument(metavar="CLIENT", help="The client's name.")],
    *,
    may: MayOption,
    user: UserOption = None,
    all_accounts: AllAccountsOption = False,
    any_id: AnyIdOption = False,
    expires: ExpiresOption = None,
    booking_days: BookingDaysOption = None,
    nodes: ClientOptions,
) -> None:
    """Issue a token through the chain, and print it once.

    The chain keeps the name permanently, so use a pseudonym and never reuse a name. See
    docs/operate/access.md for the rights.

    Example: `bitnexus token issue shop --may read --may pay --user shop`
    """
    end = None if expires is None else parse_expiry(expires)
    days = parse_booking_days(booking_days)
    made = _change(
        nodes,
        lambda ledger: ledger.issue_token(
            name,
            may=may,
            users=user or None,
            all_accounts=all_accounts,
            expires=end,
            booking_days=days,
            strict_ids=not any_id,
        ),
    )
    document: dict[str, object] = {
        "client": name,
        "token": made.secret,
        "behind": made.behind,
        "name_reused": made.name_reused,
    }
    lines = [f"Token for {name} (shown only once): {made.secret}"]
    if made.token.expires is not None:
        document["expires"] = _seconds(made.token.expires)
        lines.append(f"It expires at {document['expires']}.")
    lines.append(f"On the client, set {TOKEN_VARIABLE} to the token.")
    print_result(document, *lines, as_json=nodes.as_json)
    if made.name_reused:
        warn(
            f"a former token was also named {name}, and the chain records only that name as the "
            "author. Unless the holder is the same, revoke this token and choose a new name"
        )
    if made.behind:
        warn(f"these members accept the token only after they catch up: {', '.join(made.behind)}")


@with_options()
def revoke(
    name: Annotated[
        str, typer.Argument(metavar="CLIENT", help="The client's name, or sha256:DIGEST.")
    ],
    *,
    nodes: ClientOptions,
) -> None:
    """Revoke a token permanently, whether the chain or an access file has it.

    Repeating the command is safe, unless a new token has taken the name. The command names the
    members that have not applied the revocation yet.
    """
    made = _change(nodes, lambda ledger: ledger.revoke_token(name))
    lines = [
        f"{one.name or 'The token'} ({DIGEST_PREFIX}{one.digest}) is revoked in block "
        f"{one.revoked.index}, by {one.revoked.by}."
        if one.revoked is not None
        else f"{one.name} has already expired."
        for one in made.tokens
    ]
    print_result(made, *lines, as_json=nodes.as_json)
    if any(one.name is None for one in made.tokens):
        warn(
            "neither the chain nor the node's access file has a client with this digest. "
            "Check it for a typo, unless you copied it from a `# revoked` line."
        )
    if made.behind:
        warn(
            f"these members may accept the token until they catch up: {', '.join(made.behind)}. "
            "If clients can reach them, see docs/operate/access.md#block-a-token-without-a-quorum"
        )


def list_live(nodes: ClientOptions, *, includes_ended: bool, is_local: bool) -> None:
    """Print the tokens that a running node reports."""

    async def read(ledger: LedgerClient) -> list[ApiToken]:
        found = ledger.tokens(
            include_ended=includes_ended, consistency="local" if is_local else "linearizable"
        )
        return [one async for one in found]

    tokens = nodes.call(read)
    if nodes.as_json:
        write_json({"tokens": tokens})
        return
    rows = [
        (
            one.name or f"{DIGEST_PREFIX}{one.digest}",
            one.status,
            ", ".join(one.may) or "unknown",
            scope_text(one.users, one.booking_days, strict_ids=one.strict_ids) if one.may else "",
            _seconds(one.expires) if one.expires else "never" if one.may else "",
            _event_text(one.issued) or ("access file" if one.name else "unknown"),
            _event_text(one.revoked),
        )
        for one in tokens
    ]
    print_table(("client", "status", "may", "users", "expires", "issued", "revoked"), rows)


def _change[Value](nodes: ClientOptions, work: Callable[[LedgerClient], Awaitable[Value]]) -> Value:
    """Make a change. The usual advice for an unknown outcome concerns members, so omit it."""
    try:
        return nodes.call(work)
    except CommandError as error:
        if error.exit_code is not ExitCode.UNKNOWN_FATE:
            raise
        raise CommandError(str(error.__cause__), error.exit_code) from error


def _event_text(event: TokenEvent | None) -> str:
    return "" if event is None else f"{_seconds(event.timestamp)} by {event.by}"


def _seconds(time: str) -> str:
    """Drop the fraction of a time in RFC 3339."""
    return f"{time.partition('.')[0]}Z"
