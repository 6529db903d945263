"""Generates valid histories from a sequential ledger with concurrent clients.

Each operation takes effect at one instant between its start and its end, so every history is
linearizable. All randomness comes from one seeded generator.
"""

from dataclasses import dataclass, field
from hashlib import sha256
from random import Random

import msgspec

from bitnexus.cluster.chaos.history import (
    FORMAT,
    AnyLine,
    AnyOperation,
    BlockRead,
    ChainBlock,
    ChainHashes,
    ChainTransaction,
    Consistency,
    End,
    Events,
    FaultRecord,
    Head,
    Header,
    HistoryTransfer,
    Observation,
    Outcome,
    Postgres,
    Proof,
    Read,
    ReceiptRead,
    Row,
    Status,
    Write,
)
from bitnexus.consensus.merkle import CompactRange, inclusion_proof, leaf_hash

NODES = ("node-1", "node-2", "node-3")
USERS = ("ada", "bob", "eve")
BANK = "bank"
ACCOUNTS = ("savings", "cash", "loans")
STEP_US = 2_000


def text_hash(words):
    return sha256(repr(words).encode()).hexdigest()


@dataclass
class Plan:
    """A request that has no response yet, and the time at which it takes effect."""

    line: AnyOperation
    point_us: int
    has_effect: bool = True


def end_of(plan):
    """Returns the time at which the client stops waiting."""
    return plan.point_us if plan.line.end_us is None else plan.line.end_us


@dataclass
class Model:
    """The sequential ledger and the lines of its history."""

    random: Random
    clients: int = 4
    blocks: list[ChainBlock] = field(default_factory=list)
    lines: list[AnyLine] = field(default_factory=list)
    rows: dict[str, list[Row]] = field(default_factory=dict)
    places: dict[str, tuple[int, int]] = field(default_factory=dict)
    sent: dict[str, Write] = field(default_factory=dict)
    accounts: dict[str, int] = field(default_factory=dict)
    tree: CompactRange = CompactRange.EMPTY
    applied: dict[str, int] = field(default_factory=lambda: dict.fromkeys(NODES, 0))
    heads: int = 0
    seen: dict[int, int] = field(default_factory=dict)
    """The index of the last block in each client's event stream."""
    known: dict[int, int] = field(default_factory=dict)
    term: int = 1
    opened: set[str] = field(default_factory=set)

    @property
    def last_index(self):
        return len(self.blocks) - 1

    def seal(self, writes):
        """Appends a block with these writes, which may be empty."""
        index = len(self.blocks)
        transactions = []
        for position, write in enumerate(writes):
            row = Row(index, position, write.id, write.content)
            self.rows.setdefault(write.user, []).append(row)
            self.places[write.id] = (index, position)
            transactions.append(
                ChainTransaction(write.id, write.user, write.content, write.transfer)
            )
            if write.transfer is not None:
                self.move(write.transfer)
        block = ChainBlock(
            index=index,
            hash=text_hash((index, self.term, transactions)),
            term=self.term,
            transactions=tuple(transactions),
        )
        self.blocks.append(block)
        self.tree = self.tree.append(leaf_hash(bytes.fromhex(block.hash)))

    def move(self, transfer):
        if transfer.source:
            self.accounts[transfer.source] = self.accounts.get(transfer.source, 0) - transfer.amount
        self.accounts[transfer.target] = self.accounts.get(transfer.target, 0) + transfer.amount

    # Requests

    def plan(self, client, start_us):
        """Draws a client's next operation."""
        draw = self.random
        end_us = start_us + draw.randrange(2, 4 * STEP_US)
        point_us = draw.randrange(start_us, end_us)
        asked = {
            "client": client,
            "node": draw.choice(NODES),
            "start_us": start_us,
            "end_us": end_us,
            "outcome": Outcome.OK,
            "timeout_us": 1_000_000,
        }
        kind = draw.random()
        if kind < 0.45:
            return self.plan_write(asked, point_us)
        if kind < 0.8:
            line = self.plan_read(asked)
        elif kind < 0.86 and self.sent:
            line = ReceiptRead(id=draw.choice(list(self.sent)), **asked)
        elif kind < 0.9:
            line = Events(**asked)
        elif kind < 0.94:
            line = BlockRead(**asked)
        elif kind < 0.97 and self.heads < 20:
            self.heads += 1
            line = Head(**asked)
        else:
            line = Status(**asked)
        return Plan(line, point_us)

    def plan_write(self, asked, point_us):
        """Draws a new transaction, a retry, or a reused id with other content."""
        draw = self.random
        kind = draw.random()
        if self.sent and kind < 0.1:
            write = draw.choice(list(self.sent.values()))
            content = write.content if draw.random() < 0.5 else text_hash(write)[:32]
            body = {"user": write.user, "id": write.id, "content": content}
            transfer = write.transfer if content == write.content else None
        else:
            wanted = f"{len(self.sent):08x}-0000-7000-8000-{draw.getrandbits(48):012x}"
            transfer = self.draw_transfer() if draw.random() < 0.3 else None
            user = draw.choice(USERS) if transfer is None else BANK
            body = {"user": user, "id": wanted, "content": text_hash(wanted)[:32]}
        fate = draw.random()
        if fate < 0.06:
            line = msgspec.convert({"type": "write", **asked, **body, "outcome": "refused"}, Write)
            self.sent.setdefault(line.id, msgspec.structs.replace(line, transfer=transfer))
            return Plan(line, point_us, has_effect=False)
        line = Write(**asked, **body, transfer=transfer)
        self.sent.setdefault(line.id, line)
        if fate < 0.12:
            lost = msgspec.structs.replace(line, outcome=Outcome.UNKNOWN, timeout_us=None)
            if draw.random() < 0.5:
                lost = msgspec.structs.replace(lost, end_us=None)
            return Plan(lost, point_us, has_effect=draw.random() < 0.5)
        return Plan(line, point_us)

    def draw_transfer(self):
        left = [name for name in ACCOUNTS if name not in self.opened]
        if left:
            self.opened.add(left[0])
            return HistoryTransfer("", left[0], 100)
        source, target = self.random.sample(ACCOUNTS, 2)
        return HistoryTransfer(source, target, self.random.randrange(1, 9))

    def plan_read(self, asked):
        draw = self.random
        consistency = Consistency.LOCAL if draw.random() < 0.4 else Consistency.LINEARIZABLE
        is_bank = draw.random() < 0.25
        limit = 1_000_000 if is_bank else draw.choice((1, 3, 100))
        user = BANK if is_bank else draw.choice(USERS)
        return Read(user=user, limit=limit, consistency=consistency, **asked)

    # Responses

    def answer(self, line):
        """Fills in the response from the current state."""
        replace = msgspec.structs.replace
        match line:
            case Read():
                return self.answer_read(line)
            case ReceiptRead():
                place = self.places.get(line.id)
                return replace(line, status="committed" if place else "unknown", place=place)
            case Events():
                return self.answer_events(line)
            case BlockRead():
                index = self.random.randrange(len(self.blocks))
                asked = index if self.random.random() < 0.5 else None
                return replace(line, asked=asked, index=index, hash=self.blocks[index].hash)
            case Head():
                return self.answer_head(line)
            case Status():
                return replace(line, term=self.term, commit_index=self.last_index)
            case _:
                return line

    def answer_read(self, line):
        """Responds with the committed rows or, for a local read, the rows that the node applied."""
        index, min_index = self.last_index, None
        if line.consistency is Consistency.LOCAL:
            if self.random.random() < 0.6:
                min_index = self.known.get(line.client, 0)
            floor = max(self.applied[line.node], min_index or 0)
            index = self.random.randrange(floor, self.last_index + 1)
            self.applied[line.node] = index
        every = [row for row in self.rows.get(line.user, []) if row.index <= index]
        rows = tuple(every[-line.limit :][::-1])
        balances = self.fold(every) if line.limit >= 1_000_000 else None
        self.known[line.client] = max(self.known.get(line.client, 0), index)
        return msgspec.structs.replace(
            line, rows=rows, read_index=index, min_index=min_index, balances=balances
        )

    def fold(self, rows):
        """Returns the balances after these transfers."""
        accounts = {}
        for row in rows:
            transfer = self.blocks[row.index].transactions[row.position].transfer
            if transfer is not None:
                if transfer.source:
                    accounts[transfer.source] = accounts.get(transfer.source, 0) - transfer.amount
                accounts[transfer.target] = accounts.get(transfer.target, 0) + transfer.amount
        return accounts

    def answer_events(self, line):
        """Responds with the next blocks of the client's stream."""
        after = self.seen.get(line.client)
        first = 0 if after is None else after + 1
        end = self.random.randrange(first, self.last_index + 2)
        blocks = tuple((block.index, block.hash) for block in self.blocks[first:end])
        if blocks:
            self.seen[line.client] = blocks[-1][0]
        through = blocks[-1][0] if blocks else None
        return msgspec.structs.replace(line, after=after, blocks=blocks, through=through)

    def answer_head(self, line):
        """Responds with the current head and the inclusion proof of a random block."""
        leaves = [leaf_hash(bytes.fromhex(block.hash)) for block in self.blocks]
        position = self.random.randrange(len(leaves))
        root = self.tree.root().hex()
        path = tuple(each.hex() for each in inclusion_proof(leaves, position))
        proof = Proof(
            leaf=leaves[position].hex(), position=position, size=len(leaves), path=path, root=root
        )
        placed = self.random.choice(list(self.places.items())) if self.places else (None, None)
        return msgspec.structs.replace(
            line,
            size=len(leaves),
            root=root,
            is_verified=True,
            id=placed[0],
            place=placed[1],
            proofs=(proof,),
        )

    # The run

    def commit(self, plans):
        """Seals the writes into one block, and records their responses."""
        fresh = []
        for plan in plans:
            write = plan.line
            is_known = write.id in self.places or any(each.id == write.id for each in fresh)
            if plan.has_effect and not is_known:
                if self.sent[write.id].content != write.content:
                    plan.has_effect = False  # the other content is not recorded yet
                    plan.line = msgspec.structs.replace(write, outcome=Outcome.UNKNOWN)
                else:
                    fresh.append(write)
        if fresh:
            self.seal(fresh)
        for plan in plans:
            self.lines.append(self.answer_write(plan.line))

    def answer_write(self, write):
        """Responds with a receipt or a conflict. Unknown and refused outcomes are kept."""
        place = self.places.get(write.id)
        if write.outcome is not Outcome.OK:
            return write
        index, position = place
        if self.blocks[index].transactions[position].content != write.content:
            return msgspec.structs.replace(write, outcome=Outcome.CONFLICT)
        self.known[write.client] = max(self.known.get(write.client, 0), index)
        return msgspec.structs.replace(write, place=place, block_hash=self.blocks[index].hash)

    def run(self, operations):
        """Runs this many operations, and returns the complete history."""
        self.seal([])
        self.lines.append(
            Header(
                format=FORMAT, scenario="model", seed=1, started="2026-01-01T00:00:00Z", nodes=NODES
            )
        )
        clocks = dict.fromkeys(range(self.clients), 0)
        waiting = [self.begin(client, clocks) for client in clocks]
        done = 0
        while done < operations:
            group = self.take(waiting)
            if isinstance(group[0].line, Write):
                self.commit(group)
                if self.random.random() < 0.03:
                    self.term += 1
                    self.seal([])
            else:
                self.lines.append(self.answer(group[0].line))
            done += len(group)
            waiting += [self.begin(plan.line.client, clocks) for plan in group]
        self.finish(max(clocks.values()), done)
        return self.lines

    def take(self, waiting):
        """Removes and returns the next operation, or the next writes that can share a block."""
        waiting.sort(key=lambda each: each.point_us)
        group = [waiting.pop(0)]
        while waiting and isinstance(group[0].line, Write) and self.random.random() < 0.6:
            point_us = waiting[0].point_us
            if not isinstance(waiting[0].line, Write) or point_us > min(map(end_of, group)):
                break
            group.append(waiting.pop(0))
        return group

    def begin(self, client, clocks):
        """Plans a client's next operation, which starts after its previous operation."""
        plan = self.plan(client, clocks[client] + self.random.randrange(1, STEP_US))
        clocks[client] = plan.line.end_us or plan.line.start_us + 4 * STEP_US
        return plan

    def finish(self, end_us, operations):
        """Appends the faults, the observations and the chain to the history."""
        self.lines += [
            FaultRecord(
                kind="kill",
                targets=("node-1",),
                start_us=end_us // 4,
                end_us=end_us // 2,
                down=("node-1",),
                leader="node-1",
            ),
            FaultRecord(kind="delay", start_us=end_us // 2, end_us=end_us, parameters={"ms": 20}),
        ]
        for step in range(0, 200, 2):
            for node in NODES:
                self.lines.append(
                    Observation(
                        node=node,
                        at_us=end_us + step * 1_000_000,
                        role="leader" if node == "node-1" else "follower",
                        term=self.term,
                        rss_bytes=(100 << 20) + self.random.randrange(1 << 20),
                        descriptors=40 + self.random.randrange(3),
                    )
                )
        self.lines += self.blocks
        hashes = tuple(block.hash for block in self.blocks)
        for node in NODES:
            half = len(hashes) // 2
            self.lines.append(ChainHashes(node=node, first=0, hashes=hashes[:half]))
            self.lines.append(ChainHashes(node=node, first=half, hashes=hashes[half:]))
        recorded = sum(len(block.transactions) for block in self.blocks)
        at_us = end_us + 200_000_000
        self.lines.append(Postgres(at_us=at_us, through=self.last_index, transactions=recorded))
        self.lines.append(End(at_us=at_us, operations=operations))
