"""`bitnexus token …` and `client-key new`: make clients' credentials for HTTP and ZeroMQ.

The access file has the tokens' digests alone. The secret half of a key is written for its owner
alone, and never shown. Relies on `node.access` and on libsodium.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from bitnexus.node.cli.errors import ExitCode
from bitnexus.node.cli.files import naming, write_new
from bitnexus.node.cli.node_options import CLIENT_KEY_VARIABLE, TOKEN_VARIABLE, JsonOption
from bitnexus.node.cli.output import print_table, tell, write_json
from bitnexus.node.client_keys import key_text
from bitnexus.node.rights import Right

token_app = typer.Typer(no_args_is_help=True, help="The tokens by which HTTP knows its clients.")

ClientArgument = Annotated[str, typer.Argument(metavar="CLIENT", help="What the client is called.")]
FileOption = Annotated[Path, typer.Option(help="The access file of the nodes.")]
client_key_app = typer.Typer(
    no_args_is_help=True, help="The key by which a client port knows a client."
)


@token_app.command()
def new(
    name: ClientArgument,
    *,
    may: Annotated[
        list[Right], typer.Option(help="What it may do; may be repeated, and must be given.")
    ],
    user: Annotated[
        list[str] | None,
        typer.Option(
            metavar="ID",
            help="Hold it to this user, or with a * at the end to those whose ids begin so; may "
            "be repeated. (default: all users)",
            show_default=False,
        ),
    ] = None,
    file: Annotated[
        Path, typer.Option(help="The access file of the nodes; made where there is none.")
    ] = Path("access.toml"),
    as_json: JsonOption = False,
) -> None:
    """Make a token, show it this once, and add the client to the access file."""
    from bitnexus.node.access import add_client

    with naming(file, code=ExitCode.CONFIG):
        token = add_client(file, name, frozenset(may), user or ())
    tell(
        {"client": name, "token": token, "file": str(file.absolute())},
        f"The token of {name}, which is not shown again: {token}",
        f"{file} lets it in: copy it to every node. Here, name it in {TOKEN_VARIABLE}.",
        as_json=as_json,
    )


@token_app.command("list")
def list_clients(*, file: FileOption = Path("access.toml"), as_json: JsonOption = False) -> None:
    """Show the clients of the access file, what they may do, and with whose data."""
    from bitnexus.node.access import load_clients

    with naming(file, code=ExitCode.CONFIG):
        clients = list(load_clients(file).values())
    rows = [
        (
            one.name,
            [right for right in Right if right in one.may],
            None if one.users is None else one.users.patterns,
        )
        for one in clients
    ]
    if as_json:
        write_json(
            {"clients": [{"client": name, "may": may, "users": users} for name, may, users in rows]}
        )
        return
    print_table(
        ("client", "may", "users"),
        [
            (name, ", ".join(may), "all" if users is None else ", ".join(map(repr, users)))
            for name, may, users in rows
        ],
    )


@token_app.command()
def remove(
    name: ClientArgument,
    *,
    file: FileOption = Path("access.toml"),
    as_json: JsonOption = False,
) -> None:
    """Take a client off the access file: its token opens nothing once every node has the file."""
    from bitnexus.node.access import remove_client

    with naming(file, code=ExitCode.CONFIG):
        remove_client(file, name)
    tell(
        {"client": name, "file": str(file.absolute())},
        f"{name} is off {file}: copy it to every node, or {name} is still let in there.",
        as_json=as_json,
    )


@client_key_app.command("new")
def new_key(
    file: Annotated[
        Path,
        typer.Argument(metavar="FILE", help="Where the secret key goes; nothing may be there."),
    ],
    *,
    as_json: JsonOption = False,
) -> None:
    """Make a key pair: the secret one into a file, the public one for nodes' client_keys."""
    from nacl.public import PrivateKey

    secret = PrivateKey.generate()
    public = key_text(bytes(secret.public_key))
    with naming(file, code=ExitCode.CONFIG):
        write_new(file, key_text(bytes(secret)) + "\n", mode=0o600)
    tell(
        {"public_key": public, "secret_key_file": str(file.absolute())},
        f"The secret key is in {file}: name it in {CLIENT_KEY_VARIABLE}.",
        f"The public key, for client_keys in node.toml: {public}",
        as_json=as_json,
    )
