"""Makes a scheduled fault wait until its target serves, so that a slow host cannot void it."""

from typing import Final

from bitnexus.cluster.chaos.fault_context import FaultContext, choose
from bitnexus.cluster.chaos.faults.postgres_faults import wait_for_postgres
from bitnexus.cluster.chaos.kinds import MEMBER_FAULTS, POSTGRES_FAULTS, FaultKind
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.targets import SkippedError

_READY_S: Final = 15.0
"""How long a fault waits, in effective time."""


async def wait_until_ready(context: FaultContext, injection: Injection) -> None:
    """Wait until a fault can have its effect, or raise SkippedError.

    The fault does not wait for a node that another fault impairs, because that overlap is planned.
    """
    if injection.kind in POSTGRES_FAULTS:
        await wait_for_postgres(context, _READY_S)
        return
    served: set[str] = set()

    def is_ready() -> bool:
        served.update(name for name, seen in context.observer.latest.items() if seen is not None)
        return _reason_to_wait(context, injection, served) is None

    if not await context.until(is_ready, _READY_S):
        raise SkippedError(f"{_reason_to_wait(context, injection, served)} after {_READY_S:g} s")


def _reason_to_wait(context: FaultContext, injection: Injection, served: set[str]) -> str | None:
    site, leader = context.site, context.observer.leader()
    if injection.kind in {*MEMBER_FAULTS, FaultKind.OLD_COPY} and context.changing.locked():
        return "another membership change or restore is still in progress"
    needs_leader = (
        injection.target in ("leader", "follower") or injection.kind is FaultKind.TRANSFER
    )
    if needs_leader and (leader is None or site.is_held(leader)):
        if not site.can_elect():
            raise SkippedError("most nodes have exited permanently, so there is no leader")
        return "the cluster has no leader"
    for name in choose(context, injection, injection.random):
        if name not in served and not (context.impaired[name] or site.is_lost(name)):
            return f"{name} does not respond"
    return None
