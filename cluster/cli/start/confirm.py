"""`bitnexus node confirm --unsafe`: ends the wait of an unconfirmed node."""

from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.cli.node_options import JsonOption
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.output import print_result
from bitnexus.node.config import load_config
from bitnexus.node.system.files.chain_origin import is_copy, save_origin
from bitnexus.node.system.files.recovery_marker import activate_marker


def confirm_command(
    *,
    data_dir: Annotated[Path, typer.Option(help="The data directory of the unconfirmed node.")],
    unsafe: Annotated[
        bool,
        typer.Option("--unsafe", help="Required. Accept that the node may lack payments."),
    ] = False,
    as_json: JsonOption = False,
) -> None:
    """Let a copied or recovered node take part without its checks (alarm PENDING).

    The node may be running or stopped. If it lacks acknowledged payments, the ledger can pay the
    same money again. This is safe if you have only moved a stopped node.
    """
    if not unsafe:
        raise CommandError(
            "a node that lacks payments can let the ledger pay the same money again. Read "
            "docs/operate/forced-recovery.md#an-unconfirmed-node, then pass --unsafe",
            ExitCode.USAGE,
        )
    chain_dir = load_config(data_dir).chain_dir
    if was_copy := is_copy(data_dir, chain_dir):
        save_origin(data_dir, chain_dir)
    was_pending = activate_marker(data_dir)
    is_changed = was_copy or was_pending
    text = "is now confirmed" if is_changed else "was already confirmed, so nothing was changed"
    print_result({"changed": is_changed}, f"the node in {data_dir} {text}", as_json=as_json)
