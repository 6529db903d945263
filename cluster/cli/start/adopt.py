"""`bitnexus node adopt`: compares another member's files with the cluster, and adopts them."""

from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.cli.node_options import JsonOption, OneNodeOption, TimeoutOption, node_urls
from bitnexus.cluster.offline.adoption import adopt
from bitnexus.cluster.output import counted, print_result
from bitnexus.node.config import load_config


def adopt_command(
    *,
    data_dir: Annotated[Path, typer.Option(help="The new node, which has never started.")],
    source: Annotated[
        Path,
        typer.Option("--from", help="The data directory to empty, on the same mount."),
    ],
    node: OneNodeOption,
    save_tail: Annotated[
        Path | None,
        typer.Option(
            metavar="FILE",
            help="Save the transactions of blocks that the cluster lacks, then discard the blocks.",
        ),
    ] = None,
    timeout: TimeoutOption = 10.0,
    as_json: JsonOption = False,
) -> None:
    """Move the chain and the indexes of a snapshot or a retired node into a new node.

    The new node keeps its own key, and verifies the files while it runs. The old key is deleted.
    Repeat the command if it is interrupted. Never adopt the files of a compromised machine.
    """
    new, donor, urls = load_config(data_dir), load_config(source), node_urls([node])
    adopted = adopt(new, donor, urls, save_tail=save_tail, timeout_s=timeout)
    last, last_hash, has_index, saved, members = adopted
    action = "can be promoted" if new.read_replica else "votes"
    print_result(
        {"through": last, "hash": last_hash, "has_index": has_index, "saved": saved},
        f"{new.name} has adopted the chain of {donor.name} through block {last}, {last_hash}",
        *([f"reconcile the {counted(saved, 'transaction')} in {save_tail}"] if saved else []),
        *(
            f"it {action} after its deferred verification, or once the old {name} is removed"
            for name in members
        ),
        "next: start the node, and run `bitnexus member replace` or `bitnexus member add`",
        as_json=as_json,
    )
