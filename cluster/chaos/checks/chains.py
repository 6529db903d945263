"""Checks the final chain, and compares the responses, streams and balances with it."""

from bisect import bisect_left
from itertools import pairwise
from typing import Final

from bitnexus.cluster.chaos.checks.case import Case, Numbered, RunRule
from bitnexus.cluster.chaos.history import (
    BlockRead,
    ChainBlock,
    ChainHashes,
    Events,
    Head,
    Postgres,
    Proof,
    Read,
)
from bitnexus.cluster.checker.check import Ledger, Tally
from bitnexus.consensus.merkle import CompactRange, leaf_hash, verify_inclusion

_SHORT: Final = 12


def check_chains(tally: Tally, case: Case) -> None:
    """Compare the nodes, the returned blocks and proofs, and PostgreSQL with the final chain."""
    hashes = _check_chain(tally, case)
    _check_nodes(tally, case, hashes)
    _check_blocks(tally, case, hashes)
    _check_heads(tally, case, hashes)
    _check_postgres(tally, case, len(hashes) - 1)


def _check_chain(tally: Tally, case: Case) -> list[str]:
    """Check that indexes are consecutive and terms never decrease. Return the block hashes."""
    hashes: list[str] = []
    term = 0
    for number, block in case.every(ChainBlock):
        if block.index != len(hashes):
            detail = f"expected block {len(hashes)}, found block {block.index}"
            tally.breach(RunRule.CHAIN, detail, lines=(number,))
        if block.term < term:
            detail = f"block {block.index} has term {block.term}, after a block of term {term}"
            tally.breach(RunRule.CHAIN, detail, lines=(number,))
        term = block.term
        hashes.append(block.hash)
    tally.looked[RunRule.CHAIN] += len(hashes)
    return hashes


def _check_nodes(tally: Tally, case: Case, hashes: list[str]) -> None:
    reference = list(hashes)
    ends: dict[str, int] = {}
    for number, line in case.every(ChainHashes):
        following = ends.get(line.node, 0)
        if line.first != following:
            detail = f"the hashes of {line.node} resume at block {line.first}, expected {following}"
            tally.breach(RunRule.SAME_CHAIN, detail, lines=(number,))
        end = line.first + len(line.hashes)
        if list(line.hashes) != reference[line.first : end]:
            found = enumerate(line.hashes, line.first)
            index = next(at for at, each in found if reference[at : at + 1] != [each])
            if index < len(reference):
                detail = f"block {index} on {line.node} differs from the reference chain"
                shows = (number, *_line_of(case, index))
                tally.breach(RunRule.SAME_CHAIN, detail, lines=shows)
            else:
                reference += line.hashes[len(reference) - line.first :]
        ends[line.node] = end
        tally.looked[RunRule.SAME_CHAIN] += len(line.hashes)
    if case.end is not None and case.end.is_interrupted:
        return  # the run did not wait for nodes that were down or behind
    unreachable = {} if case.end is None else case.end.unreachable
    for node in sorted(set(case.voters) - set(unreachable)):
        if ends.get(node, 0) < len(hashes):
            last = ends.get(node, 0) - 1
            where = "is missing" if last < 0 else f"ends at block {last}"
            detail = f"the chain of {node} {where}, but the last block is {len(hashes) - 1}"
            tally.breach(RunRule.SAME_CHAIN, detail)


def _line_of(case: Case, index: int) -> tuple[int, ...]:
    blocks = case.every(ChainBlock)
    place = bisect_left(blocks, index, key=lambda each: each.line.index)
    return tuple(each.number for each in blocks[place : place + 1])


def _check_blocks(tally: Tally, case: Case, hashes: list[str]) -> None:
    for number, index, found in case.claims:
        _check_block(tally, number, index, found, hashes)
    for number, line in case.every(BlockRead):
        if line.index is None or line.hash is None:
            continue
        if line.asked is not None and line.asked != line.index:
            detail = f"requested block {line.asked}, received block {line.index}"
            tally.breach(RunRule.BLOCK, detail, lines=(number,))
        _check_block(tally, number, line.index, line.hash, hashes)


def _check_block(tally: Tally, number: int, index: int, found: str, hashes: list[str]) -> None:
    tally.looked[RunRule.BLOCK] += 1
    expected = hashes[index] if 0 <= index < len(hashes) else "none"
    if found != expected:
        detail = f"block {index} has hash {found[:_SHORT]}, but the chain has {expected[:_SHORT]}"
        tally.breach(RunRule.BLOCK, detail, lines=(number,))


def _check_heads(tally: Tally, case: Case, hashes: list[str]) -> None:
    answered = [each for each in case.every(Head) if each.line.size is not None or each.line.proofs]
    wanted = {each.line.size for each in answered if each.line.size is not None}
    roots = _roots(hashes, wanted)
    places = {entry.row.id: entry.row.place for entry in case.chain} if answered else {}
    for number, head in answered:
        tally.looked[RunRule.PROOF] += 1
        fault = _fault_of_head(head, roots)
        if fault is None and head.id is not None and head.place != places.get(head.id):
            fault = f"{head.id} is at {places.get(head.id)}, but its proof claims {head.place}"
        if fault is not None:
            tally.breach(RunRule.PROOF, fault, lines=(number,))


def _roots(hashes: list[str], sizes: set[int]) -> dict[int, str]:
    """Return the Merkle root of the first `size` blocks for each of `sizes`."""
    roots: dict[int, str] = {}
    if not sizes:
        return roots
    tree = CompactRange.EMPTY
    for size, each in enumerate(hashes[: max(sizes)], 1):
        tree = tree.append(leaf_hash(bytes.fromhex(each)))
        if size in sizes:
            roots[size] = tree.root().hex()
    return roots


def _fault_of_head(head: Head, roots: dict[int, str]) -> str | None:
    if head.is_verified is False:
        return "the client could not verify the signed head or the proof"
    if head.size is not None and head.root != roots.get(head.size):
        return f"the Merkle root of {head.size} blocks does not match the chain"
    for proof in head.proofs:
        if not _holds(proof):
            return f"the proof of leaf {proof.position} of {proof.size} fails verification"
    return None


def _holds(proof: Proof) -> bool:
    try:
        return verify_inclusion(
            leaf=bytes.fromhex(proof.leaf),
            position=proof.position,
            size=proof.size,
            proof=[bytes.fromhex(each) for each in proof.path],
            root=bytes.fromhex(proof.root),
        )
    except ValueError:
        return False


def _check_postgres(tally: Tally, case: Case, last_index: int) -> None:
    compared = case.every(Postgres)
    for number, line in compared:
        tally.looked[RunRule.POSTGRES] += line.transactions
        if line.difference is not None:
            tally.breach(RunRule.POSTGRES, line.difference, lines=(number,))
    if compared and compared[-1].line.through < last_index:
        number, line = compared[-1]
        detail = f"PostgreSQL ends at block {line.through}, but the last block is {last_index}"
        tally.breach(RunRule.POSTGRES, detail, lines=(number,))


def check_events(tally: Tally, case: Case) -> None:
    """Check that each client's event stream delivers the chain's blocks once and in order."""
    hashes = {block.index: block.hash for _, block in case.every(ChainBlock)}
    last: dict[int, Numbered[Events]] = {}
    for each in sorted(case.every(Events), key=lambda each: each.line.start_us):
        number, piece = each
        tally.looked[RunRule.EVENTS_ORDER] += len(piece.blocks)
        tally.looked[RunRule.EVENTS_CHAIN] += len(piece.blocks)
        _check_order(tally, each, last.get(piece.client))
        for index, found in piece.blocks:
            if hashes.get(index) != found:
                detail = f"client {piece.client} received a block {index} that is not in the chain"
                tally.breach(RunRule.EVENTS_CHAIN, detail, lines=(number,))
                break
        if piece.through is not None:
            tally.looked[RunRule.EVENTS_THROUGH] += 1
            reached = _reached(piece)
            if reached < piece.through:
                detail = f"client {piece.client} reached block {reached}, expected {piece.through}"
                tally.breach(RunRule.EVENTS_THROUGH, detail, lines=(number,))
        last[piece.client] = each


def check_money(tally: Tally, case: Case, ledger: Ledger) -> None:
    """Check that committed transfers match the submitted ones, and balances match the chain."""
    for number, write in case.transfers:
        if write.id in ledger.order and write.outcome == "ok":
            tally.looked[RunRule.TRANSFER] += 1
            if case.chain_transfers.get(write.id) != write.transfer:
                detail = f"transfer {write.id} in the chain differs from the submitted transfer"
                tally.breach(RunRule.TRANSFER, detail, lines=(number,))
    _check_balances(tally, case, ledger)


def _reached(piece: Events) -> int:
    if piece.blocks:
        return piece.blocks[-1][0]
    return piece.first - 1 if piece.after is None else piece.after


def _check_order(tally: Tally, each: Numbered[Events], before: Numbered[Events] | None) -> None:
    number, piece = each
    start = piece.first - 1 if piece.after is None else piece.after
    if before is not None and start != _reached(before.line):
        detail = f"client {piece.client} resumed after block {start}, not {_reached(before.line)}"
        tally.breach(RunRule.EVENTS_ORDER, detail, lines=(before.number, number))
    for one, other in pairwise((start, *(index for index, _ in piece.blocks))):
        if other != one + 1:
            detail = f"client {piece.client} received block {other} after block {one}"
            tally.breach(RunRule.EVENTS_ORDER, detail, lines=(number,))
            break


def _check_balances(tally: Tally, case: Case, ledger: Ledger) -> None:
    """Replay each user's transfers, and check the balances of each read against them."""
    due: dict[str, list[tuple[int, int]]] = {}
    for place, (_, read) in enumerate(case.balances):
        rows = read.rows
        number = ledger.order.get(rows[0].id) if rows else None
        length = 0 if number is None else ledger.ranks[number] + 1
        due.setdefault(read.user, []).append((length, place))
    for user, reads in due.items():
        rows_of_user = ledger.rows.get(user, [])
        accounts: dict[str, int] = {}
        done = 0
        for length, place in sorted(reads):
            for row in rows_of_user[done:length]:
                transfer = case.chain_transfers.get(str(row.id))
                if transfer is not None:
                    transfer.move(accounts)
            done = max(done, length)
            _compare(tally, case.balances[place], accounts)


def _compare(tally: Tally, each: Numbered[Read], accounts: dict[str, int]) -> None:
    balances = each.line.balances
    assert balances is not None, "Case.balances contains only reads with balances"
    tally.looked[RunRule.BALANCE] += 1
    if balances != accounts:
        total, expected = sum(balances.values()), sum(accounts.values())
        wrong = sorted(
            name for name in {*balances, *accounts} if balances.get(name) != accounts.get(name)
        )
        detail = f"wrong balances for {', '.join(wrong)}: total {total}, expected {expected}"
        tally.breach(RunRule.BALANCE, detail, lines=(each.number,))
