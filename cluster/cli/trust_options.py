"""The options that specify the expected cluster and the signatures that a proof requires."""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated

import typer

from bitnexus.cluster.errors import CommandError, ExitCode, exit_on
from bitnexus.cluster.files import read_genesis, reading
from bitnexus.node.client.environment import CLUSTER_ID_VARIABLE, pinned_cluster_id
from bitnexus.node.protocol.input.identifiers import to_hash
from bitnexus.node.system.files.text import decode_text
lazy from bitnexus.consensus.block import HASH_BYTES
lazy from bitnexus.consensus.membership.members import genesis_block
lazy from bitnexus.node.proofs.policy import MAX_POLICY_BYTES, Policy

GenesisOption = Annotated[
    Path | None,
    typer.Option(metavar="FILE", help="The genesis file of the expected cluster."),
]
ClusterIdOption = Annotated[
    str | None,
    typer.Option(
        metavar="HEX",
        help="The expected cluster id, from `bitnexus status --json`. (default: "
        "BITNEXUS_CLUSTER_ID)",
    ),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class TrustOptions:
    """The options that specify a verifier's trusted inputs: the cluster id and the policy."""

    genesis: GenesisOption = None
    cluster_id: ClusterIdOption = None
    majority: Annotated[
        bool,
        typer.Option("--majority", help="Require the signatures of a majority of the voters."),
    ] = False
    policy: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="Require the signatures that this policy file lists."),
    ] = None
    accept_recovery: Annotated[
        list[str] | None,
        typer.Option(
            metavar="HASH",
            help="With --majority or --policy: accept the forced recovery with this block hash.",
        ),
    ] = None

    def read(self, *, needed_by: str | None = None) -> tuple[bytes | None, Policy | None]:
        """Return the expected cluster id and the policy, if specified. Raises CommandError.

        `needed_by` names a command that requires a cluster id, as --majority does.
        """
        if self.policy is None:
            needed_by = "--majority" if self.majority else needed_by
            known = known_cluster(self.genesis, self.cluster_id, needed_by=needed_by)
        else:
            known = _given_cluster(self.genesis, self.cluster_id)
        if not self.majority and self.policy is None:
            if self.accept_recovery:
                raise CommandError("--accept-recovery needs --majority or --policy", ExitCode.USAGE)
            return known, None
        policy = self._policy(known)
        if known not in {None, policy.cluster_id}:
            detail = f"{self.policy} is the policy of another cluster, {policy.cluster_id.hex()}"
            raise CommandError(detail, ExitCode.USAGE)
        with exit_on(ValueError, code=ExitCode.USAGE, prefix="--accept-recovery "):
            accepted = policy.accepted_recoveries.union(map(to_hash, self.accept_recovery or ()))
        return policy.cluster_id, replace(policy, accepted_recoveries=accepted)

    def _policy(self, known: bytes | None) -> Policy:
        if self.policy is None:
            assert known is not None, "`read` requires a cluster id for --majority"
            return Policy(known)
        if self.majority:
            raise CommandError("specify only one of --majority and --policy", ExitCode.USAGE)
        with reading(self.policy), self.policy.open("rb") as opened:
            text = decode_text(opened.read(MAX_POLICY_BYTES + 1))
        with exit_on(ValueError, code=ExitCode.INPUT, prefix=f"{self.policy} is not a policy: "):
            return Policy.from_json(text)


def known_cluster(
    genesis: Path | None, cluster_id: str | None, *, needed_by: str | None = None
) -> bytes | None:
    """Return the cluster id from the options, or else from the environment. Raises CommandError.

    `needed_by` names the command or the option that cannot work without a cluster id.
    """
    if (given := _given_cluster(genesis, cluster_id)) is not None:
        return given
    if (pinned := pinned_cluster_id()) is not None:
        return _parse_cluster_id(pinned, CLUSTER_ID_VARIABLE)
    if needed_by is not None:
        detail = f"{needed_by} needs --cluster-id or --genesis, or {CLUSTER_ID_VARIABLE}"
        raise CommandError(f"{detail}, to identify the trusted cluster", ExitCode.USAGE)
    return None


def _given_cluster(genesis: Path | None, cluster_id: str | None) -> bytes | None:
    """Return the cluster id from `--genesis` or `--cluster-id`, or None. Raises CommandError."""
    if genesis is not None and cluster_id is not None:
        raise CommandError("specify only one of --genesis and --cluster-id", ExitCode.USAGE)
    if genesis is not None:
        return genesis_block(read_genesis(genesis)).hash
    return None if cluster_id is None else _parse_cluster_id(cluster_id, "--cluster-id")


def _parse_cluster_id(text: str, source: str) -> bytes:
    try:
        known = bytes.fromhex(text)
    except ValueError:
        known = b""
    if len(known) != HASH_BYTES:
        raise CommandError(f"{source}: {text!r} is not 64 hex digits", ExitCode.USAGE)
    return known
