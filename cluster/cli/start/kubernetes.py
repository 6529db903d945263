"""`bitnexus kubernetes`: operates a release of the Helm chart through `kubectl`."""

from dataclasses import dataclass
from typing import Annotated

import typer

from bitnexus.cluster.cli.group import OneLineGroup
from bitnexus.cluster.cli.node_options import JsonOption, with_options
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.kubernetes import holding, operations
from bitnexus.cluster.kubernetes.kubectl import Kubectl
from bitnexus.cluster.kubernetes.messages import Join
from bitnexus.cluster.output import print_line, print_result
from bitnexus.consensus.membership.members import genesis_block, load_genesis
from bitnexus.node.client.environment import TOKEN_VARIABLE, environment_token

kubernetes_app = typer.Typer(
    cls=OneLineGroup, no_args_is_help=True, help="Operate a ledger that the Helm chart installed."
)

PodArgument = Annotated[str, typer.Argument(metavar="POD", help="The pod, such as ledger-1.")]


@dataclass(frozen=True, slots=True, kw_only=True)
class ReleaseOptions:
    """The options of every `bitnexus kubernetes` command."""

    release: Annotated[str, typer.Option(metavar="NAME", help="The Helm release.")] = "ledger"
    namespace: Annotated[
        str | None,
        typer.Option(
            "--namespace", "-n", metavar="NAME", help="The namespace. (default: that of kubectl)"
        ),
    ] = None
    context: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="The kubeconfig context. (default: that of kubectl)"),
    ] = None
    timeout: Annotated[
        float,
        typer.Option(
            metavar="SECONDS", min=0.001, help="Exit with code 15 if a wait for a pod takes longer."
        ),
    ] = 900.0
    as_json: JsonOption = False

    @property
    def kubectl(self) -> Kubectl:
        """Access to the selected release."""
        return Kubectl(release=self.release, namespace=self.namespace, context=self.context)


@kubernetes_app.command("init")
@with_options()
def init(
    *,
    from_backup: Annotated[
        str | None,
        typer.Option(
            metavar="LOCATION",
            help="Prepare the pods for a restore of the ledger in this S3 repository instead.",
        ),
    ] = None,
    options: ReleaseOptions,
) -> None:
    """Create the ledger after `helm install`, and wait until every pod is ready.

    The command records the genesis in a ConfigMap. If that ConfigMap or a volume already has a
    ledger, the command keeps that ledger.
    """
    genesis, changed = operations.init(
        options.kubectl, backup=from_backup, timeout_s=options.timeout
    )
    cluster_id = genesis_block(load_genesis(genesis)).hash.hex()
    if from_backup is None:
        operations.wait_ready(options.kubectl, timeout_s=options.timeout)
    print_result(
        {"cluster_id": cluster_id, "changed": changed},
        f"{options.release} {'now' if changed else 'already'} has the cluster id {cluster_id}",
        "next: run `bitnexus node recover` in one pod" if from_backup else "every pod is ready",
        as_json=options.as_json,
    )


@kubernetes_app.command("roll")
@with_options()
def roll(*, options: ReleaseOptions) -> None:
    """Restart the outdated pods after `helm upgrade`, one at a time.

    Unready pods are evicted first, and the leader last. A ready pod is evicted only while every
    voter is ready. Afterwards, the command exits with 3 if `recoveryPublicKey` is not the
    registered key. BITNEXUS_TOKEN needs the `read` right.
    """
    evicted = []
    for pod in operations.roll(options.kubectl, token=_token(), timeout_s=options.timeout):
        evicted.append(pod)
        if not options.as_json:
            print_line(f"evicted {pod}")
    document = {"evicted": evicted, "changed": bool(evicted)}
    print_result(document, "every pod is up to date and ready", as_json=options.as_json)


@kubernetes_app.command("hold")
@with_options()
def hold(
    pods: Annotated[
        list[str], typer.Argument(metavar="POD...", help="The pods, such as ledger-1.")
    ],
    *,
    options: ReleaseOptions,
) -> None:
    """Stop the pods' nodes, and keep them stopped until `join` or `trust`.

    Run it before you revert a volume in place or force a recovery. The command annotates each
    pod's claim, and deletes the pod regardless of the disruption budget. Do not repeat it after a
    revert, because `trust` could then no longer detect the revert.
    """
    changed = holding.hold(options.kubectl, pods, timeout_s=options.timeout)
    print_result(
        {"pods": pods, "changed": changed},
        "next: release each pod with `join`, or with `trust` if its volume was not reverted",
        as_json=options.as_json,
    )


@kubernetes_app.command("join")
@with_options()
def join(
    pod: PodArgument,
    *,
    replace: Annotated[
        bool,
        typer.Option("--replace", help="Permanently remove the member that has the pod's name."),
    ] = False,
    adopt: Annotated[
        bool, typer.Option("--adopt", help="Keep the volume's chain instead of downloading it.")
    ] = False,
    save_tail: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="With --adopt: save the transactions that the ledger lacks in /volume/NAME.",
        ),
    ] = None,
    options: ReleaseOptions,
) -> None:
    """Add a waiting pod to the ledger with a new key, and wait until it votes.

    Use it for a further pod, or for a lost, restored or reverted volume. It releases a hold on the
    pod's claim. A pod whose node runs is never changed. BITNEXUS_TOKEN needs the rights `read` and
    `administer`.
    """
    if save_tail is not None and not adopt:
        raise CommandError("--save-tail requires --adopt", ExitCode.USAGE)
    request = Join(token=_token(), replaces=replace, adopts=adopt, save_tail=save_tail)
    changed, is_held = operations.join(options.kubectl, pod, request, timeout_s=options.timeout)
    if not is_held:
        operations.wait_joined(options.kubectl, pod, timeout_s=options.timeout)
    print_result(
        {"pod": pod, "changed": changed, "held": is_held},
        f"{pod} has joined with a new key" if changed else f"{pod} is already a member",
        f"next: remove {pod} from the chart's `hold`" if is_held else f"{pod} is a ready voter",
        as_json=options.as_json,
    )


@kubernetes_app.command("trust")
@with_options()
def trust(pod: PodArgument, *, options: ReleaseOptions) -> None:
    """Let a volume that was held, or moved to a new claim, start its key again.

    Never trust a snapshot after which the node has run, because the ledger could then spend money
    twice. Use `join --replace --adopt` for a snapshot.
    """
    changed = operations.trust(options.kubectl, pod, timeout_s=options.timeout)
    print_result(
        {"pod": pod, "changed": changed},
        f"the claim of {pod} {'now' if changed else 'already'} allows the volume's key to start",
        as_json=options.as_json,
    )


def _token() -> str:
    if (token := environment_token()) is None:
        raise CommandError(f"set {TOKEN_VARIABLE} to a token of the ledger", ExitCode.NOT_ALLOWED)
    return token
