"""Membership faults: adding and removing members, wiping a node, and impersonating a node.

A membership change is retried until it completes, as an operator would retry it. If its outcome is
unknown, the leader's member list shows whether it took effect.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Final

import msgspec

from bitnexus.cluster.chaos.clients.caller import record_internal_errors
from bitnexus.cluster.chaos.fault_context import Effect, FaultContext, choose
from bitnexus.cluster.chaos.history import Change, Outcome
from bitnexus.cluster.chaos.scenario import Injection
from bitnexus.cluster.chaos.sites.site import LOOPBACK
from bitnexus.cluster.chaos.targets import SkippedError
from bitnexus.cluster.errors import CommandError, ExitCode
from bitnexus.cluster.local.process import ProcessState, SupervisedProcess
from bitnexus.cluster.new.node import Introduction, NewNode, init_node, introduce
from bitnexus.consensus.membership.members import Member, dump_genesis
from bitnexus.node.client.errors import LedgerClientError, RejectedError, UnavailableError
from bitnexus.node.client.ledger import LedgerClient
from bitnexus.node.config import (
    CHAIN_DIRECTORY,
    GENESIS_FILE,
    IDENTITY_FILE,
    INDEX_DIRECTORY,
    LOCK_FILE,
    NODE_FILE,
    dump_toml,
)
from bitnexus.node.keys.identity import unused_file, unused_text
from bitnexus.node.system.files.chain_origin import ORIGIN_FILE
from bitnexus.node.system.files.staged import write_atomically

ADMINISTRATOR: Final = 900_000
"""The client number under which administrative requests are recorded."""
_CHANGE_S: Final = 3.0
_ALL_S: Final = 60.0
"""The time, in `Observer.effective_s`, within which a membership change must complete.

It restarts whenever a fault starts or ends, because a series of faults can keep a learner down.
"""
_TRANSFER_S: Final = 15.0
_IMPOSTOR_S: Final = 30.0
"""How long an impostor may take, in effective time, to connect to a member."""
_ASK_S: Final = 2.0
_PAUSE_S: Final = 0.2
_REFUSAL_S: Final = 120.0
"""How long a wiped node may take to exit. It takes about a second on an idle machine."""
_SMALLEST: Final = 3


@asynccontextmanager
async def transfer(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Transfer leadership. A scheduled transfer is retried until the leader has changed."""
    observer = context.observer
    if len(context.site.names) == 1:
        raise SkippedError("a single-node cluster cannot transfer leadership")
    (target, *_) = choose(context, injection, injection.random)
    named = isinstance(injection.target, list) or injection.target in context.site.names
    to, old = target if named else None, observer.leader()
    if old == to and named:
        yield Effect((target,), counts={"targets_already_leading": 1})
        return

    def has_moved() -> bool:
        return observer.leader() == to if named else observer.leader() not in {None, old}

    until_s = observer.effective_s + (_TRANSFER_S if injection.is_scheduled else 0)
    while True:
        outcome = await _change(
            context, "transfer leadership", to or "", lambda one: one.transfer_leadership(to)
        )
        await observer.look()
        is_done = await context.until(has_moved, _PAUSE_S if outcome is Outcome.REFUSED else _ASK_S)
        if is_done or observer.effective_s >= until_s or context.site.is_stopping:
            break
    yield Effect((target,) if named else (), counts={"leaders_changed": int(is_done)})


@asynccontextmanager
async def member_change(context: FaultContext, _: Injection) -> AsyncIterator[Effect]:
    name = await _begin_change(context)
    try:
        try:
            member = await _new_node(context, name, keeps=None)
            await _join(context, member)
            yield Effect((name,), counts={"members_added": 1})
        finally:
            await _remove(context, name)
            if name in context.site.nodes:
                await context.site.forget(name)
    finally:
        context.changing.release()


@asynccontextmanager
async def wipe(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Delete a node's data, check that it refuses to start, and rejoin it as a new member."""
    (target, *_) = choose(context, injection, injection.random)
    if len(context.site.names) < _SMALLEST:
        raise SkippedError(f"removing a wiped node needs at least {_SMALLEST} nodes")
    await _begin_change(context)
    site = context.site
    try:
        site.kill([target])
        node = site.nodes[target]
        await node.process.stop(deadline_s=_CHANGE_S)
        for directory in (CHAIN_DIRECTORY, INDEX_DIRECTORY):
            shutil.rmtree(node.data_dir / directory, ignore_errors=True)
        code = await _expect_start_failure(context, target)
        await _remove(context, target)
        await site.forget(target)
        await asyncio.to_thread(shutil.rmtree, node.data_dir)
        member = await _new_node(context, target, keeps=target)
        await site.release(target)
        await _join(context, member)
        notes: dict[str, object] = {"old_identity_ended_with": code}
        yield Effect((target,), down=(target,), counts={"members_replaced": 1}, notes=notes)
    finally:
        context.changing.release()


@asynccontextmanager
async def wrong_cluster(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Run a node that connects to the members with the target's key but another genesis block."""
    (target, *_) = choose(context, injection, injection.random)
    directory = _impostor_directory(context, target, injection)
    genesis = context.site.genesis
    if context.site.nodes[target].public_key not in {one.public_key for one in genesis.members}:
        raise SkippedError(f"{target} is not in the genesis block")
    directory.mkdir(mode=0o700)
    try:
        shutil.copy(context.site.nodes[target].data_dir / IDENTITY_FILE, directory / IDENTITY_FILE)
    except OSError as error:
        raise SkippedError(f"cannot copy the key of {target}: {error}") from error
    other = msgspec.structs.replace(genesis, created_us=genesis.created_us + 1)
    write_atomically(directory / GENESIS_FILE, dump_genesis(other))
    # Mark the key as unused, because a node refuses to start with a used key and no chain.
    unused = unused_text(context.site.nodes[target].public_key)
    unused_file(directory / IDENTITY_FILE).write_bytes(unused)
    async with _impostor(context, injection, target, directory) as effect:
        yield effect


@asynccontextmanager
async def duplicate(context: FaultContext, injection: Injection) -> AsyncIterator[Effect]:
    """Run a second node from a copy of the target's data directory, like a cloned machine."""
    (target, *_) = choose(context, injection, injection.random)
    if len(context.site.names) < _SMALLEST:
        raise SkippedError(f"with fewer than {_SMALLEST} nodes, a clone could cause split brain")
    directory = _impostor_directory(context, target, injection)
    context.site.pause(target)
    try:
        await asyncio.to_thread(
            shutil.copytree,
            context.site.nodes[target].data_dir,
            directory,
            # A cloned machine keeps its inodes, so its node does not notice the copy.
            ignore=shutil.ignore_patterns(LOCK_FILE, INDEX_DIRECTORY, ORIGIN_FILE),
        )
    except (shutil.Error, OSError) as error:
        shutil.rmtree(directory, ignore_errors=True)
        raise SkippedError(f"cannot copy the data directory of {target}: {error}") from error
    finally:
        context.site.resume(target)
    async with _impostor(context, injection, target, directory) as effect:
        yield effect


async def _begin_change(context: FaultContext) -> str:
    """Acquire the membership lock, and return an unused node name.

    On a joined cluster the name has the run's prefix, because the cluster may have members, such as
    learners, that the run does not track.
    """
    if context.changing.locked():
        raise SkippedError("another membership change is in progress")
    await context.changing.acquire()
    realm, taken = context.site.realm, set(context.site.names)
    return next(name for number in range(1, 100) if (name := f"{realm}node{number}") not in taken)


async def _new_node(context: FaultContext, name: str, *, keeps: str | None) -> Member:
    """Create a new node's data directory, as `node init --join` does, and start the node.

    If `keeps` names a node that a fault keeps down, the new node is not started.
    """
    site = context.site
    start_s = context.observer.effective_s
    while True:
        peer, http = site.new_addresses(name)
        # Plain HTTP is safe, because the address is on loopback or in a private namespace.
        new = NewNode(data_dir=site.path(name), name=name, peer=peer, http=http, insecure_http=True)
        try:
            cluster = await asyncio.to_thread(_introduce, context, name)
            member = init_node(new, cluster)
            node = await site.place(member)
        except (CommandError, OSError) as error:
            shutil.rmtree(new.data_dir, ignore_errors=True)
            await _again(context, start_s, f"cannot initialize {name}: {error}")
            continue
        if keeps is None:
            await node.process.start()
        return member


def _introduce(context: FaultContext, name: str) -> Introduction:
    leader = context.observer.leader()
    others = [one for one in context.site.names if one != name]
    asked = leader if leader in others else others[0]
    return introduce(context.site.nodes[asked].url, cluster_id=None, timeout_s=_ASK_S)


async def _join(context: FaultContext, member: Member) -> None:
    await _until(
        context,
        lambda members: member.name in members,
        "add",
        member.name,
        lambda ledger: ledger.add_member(
            name=member.name,
            public_key=member.public_key.hex(),
            peer=member.peer,
            http=member.http,
            timeout_s=_CHANGE_S,
        ),
    )
    await _until(
        context,
        lambda members: members.get(member.name) not in {None, "learner"},
        "promote",
        member.name,
        lambda ledger: ledger.promote_member(member.name, timeout_s=_CHANGE_S),
    )


async def _remove(context: FaultContext, name: str) -> None:
    await _until(
        context,
        lambda members: name not in members,
        "remove",
        name,
        lambda ledger: ledger.remove_member(name, timeout_s=_CHANGE_S),
    )


async def _until(
    context: FaultContext,
    is_done: Callable[[dict[str, str]], bool],
    what: str,
    target: str,
    work: Callable[[LedgerClient], Awaitable[object]],
) -> None:
    """Retry a membership change until the leader's member list reflects it."""
    start_s = context.observer.effective_s
    while not context.site.is_stopping:
        members = _members(context)
        if members is not None and is_done(members):
            return
        if members is not None:
            await _change(context, what, target, work)
        await _again(context, start_s, f"{what} {target}: not completed")
        await context.observer.look()


def _members(context: FaultContext) -> dict[str, str] | None:
    """Return the members' roles by name, as the leader reports them, or None without a leader."""
    leader = context.observer.leader()
    seen = None if leader is None else context.observer.latest.get(leader)
    return None if seen is None else {one.name: one.role for one in seen.members}


async def _again(context: FaultContext, start_s: float, what: str) -> None:
    """Sleep before a retry. After the deadline, record a violation and raise SkippedError."""
    if context.observer.effective_s >= max(start_s, context.disturbed_s) + _ALL_S:
        context.journal.breach(f"{what} after {_ALL_S:g} s")
        raise SkippedError(what)
    await asyncio.sleep(_PAUSE_S)


async def _change(
    context: FaultContext, what: str, target: str, work: Callable[[LedgerClient], Awaitable[object]]
) -> Outcome:
    """Send one administrative request, bypassing the proxies, and record its outcome."""
    journal = context.journal
    start_us = journal.now_us
    leader = context.observer.leader()
    urls = [node.url for node in context.site.nodes.values()]
    outcome, problem = Outcome.OK, ""
    async with LedgerClient(urls, timeout_s=_CHANGE_S, attempt_timeout_s=_CHANGE_S) as ledger:
        record_internal_errors(ledger, ADMINISTRATOR, journal.add, lambda: journal.now_us)
        try:
            await work(ledger)
        except (RejectedError, UnavailableError) as error:
            outcome, problem = Outcome.REFUSED, str(error)
        except LedgerClientError as error:
            outcome, problem = Outcome.UNKNOWN, str(error)
    journal.add(
        Change(
            client=ADMINISTRATOR,
            node=leader or "",
            start_us=start_us,
            end_us=journal.now_us,
            outcome=outcome,
            problem=problem,
            what=what,
            target=target,
        )
    )
    return outcome


async def _expect_start_failure(context: FaultContext, target: str) -> int | None:
    """Start a node whose chain was deleted, check that it exits, and return its exit code.

    The code is not checked if another fault kills or stops the node first.
    """
    process = context.site.nodes[target].process
    assert isinstance(process, SupervisedProcess), "nodes of a joined cluster are never wiped"
    await process.start()
    try:
        async with asyncio.timeout(_REFUSAL_S):
            await process.wait_dead()
    except TimeoutError:
        context.journal.breach(f"{target} kept running although its chain was deleted")
    has_exited_itself = process.state is ProcessState.DEAD
    await process.stop(deadline_s=_CHANGE_S)
    code = process.exit_code
    if has_exited_itself and code != ExitCode.LOST_CHAIN:
        context.journal.breach(f"{target} lost its chain, but exited with unexpected code {code}")
    return code


def _impostor_directory(context: FaultContext, target: str, injection: Injection) -> Path:
    return context.site.path(f"stranger-{injection.number}-{target}")


@asynccontextmanager
async def _impostor(
    context: FaultContext, injection: Injection, target: str, directory: Path
) -> AsyncIterator[Effect]:
    """Run a non-member node on its own ports. The fault starts when it connects to a member."""
    site, name = context.site, directory.name

    def has_started() -> bool:
        is_too_late = context.healing.is_set() and not injection.is_scheduled
        return site.peer_connections[name] > 0 or site.is_lost(name) or is_too_late

    peer, http = context.site.two_ports()
    document = {"name": target, "http_port": http, "peer_bind": f"{LOOPBACK}:{peer}"}
    write_atomically(directory / NODE_FILE, dump_toml(document))
    await context.site.run_impostor(directory.name, directory)
    try:
        await context.until(has_started, _IMPOSTOR_S)
        yield Effect((target,), measure=lambda: {"connections_made": site.peer_connections[name]})
    finally:
        await context.site.end_impostor(directory.name)
        await asyncio.to_thread(shutil.rmtree, directory, ignore_errors=True)
