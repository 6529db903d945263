"""Honest and forged proofs with the verdict of a policy, shared by the Python and JavaScript tests.

Every proof passes without a policy, so only the policy can reject a forgery.
"""

import json
from typing import NamedTuple

from bitnexus.node.proofs.signed_head import approval_text, note_of, parse_head
from tests.browser.proof_cases import KEYS, Chain, encode, first_block, genesis_of, member
from tests.node.proofs.bank import lines
from tests.node.proofs.tampering import BANK


class PolicyCase(NamedTuple):
    """`expected` is the sorted list of cosigners, or the field at which the proof fails."""

    name: str
    text: str
    policy: dict
    expected: list | str


def names(numbers):
    return [f"node{number}" for number in numbers]


def keys(numbers):
    return [bytes(KEYS[name].verify_key).hex() for name in names(numbers)]


def signed(text, numbers):
    """Return a note with a line for each digit in `numbers`, even if a digit is repeated."""
    notes = (
        note_of(text, {bytes(key.verify_key): key.sign(text.encode()).signature})
        for key in map(KEYS.get, names(numbers))
    )
    return text + "\n" + "".join(note.rpartition("\n\n")[2] for note in notes)


class History:
    """A cluster of node1 to node3. A string of digits, such as "12", names members."""

    def __init__(self):
        self.chain = Chain([first_block(genesis_of(*map(member, names("123"))))])
        self.roles, self.approvals = dict.fromkeys(names("123"), "voter"), {}

    def change(self, kind, number, *, approved_by=""):
        name, sealer = f"node{number}", min(self.roles)
        role = {"add": "learner"}.get(kind, "voter")
        if kind == "recover":
            self.roles, sealer = {}, name
        self.roles[name] = role
        if kind == "remove":
            del self.roles[name]
        after = (member(one, role=self.roles[one]) for one in sorted(self.roles))
        self.chain.change(kind, member(name, role=role), *after, by=sealer)
        block = self.chain.blocks[-1]
        if approved_by:
            text = approval_text(self.chain.blocks[0].hash, block.index, block.hash)
            self.approvals[block.index] = signed(text, approved_by)
        return self

    def join(self, number, approved_by=""):
        return self.change("add", number).change("promote", number, approved_by=approved_by)

    def remove(self, number, approved_by=""):
        return self.change("remove", number, approved_by=approved_by)

    def case(self, name, signers, expected, *, shown=None, edit=None, **policy):
        """Prove a new record. `shown` is the number of entries of `members` to keep."""
        chain = Chain(list(self.chain.blocks), self.chain.changes[:shown])
        proof = chain.seal(encode({"amount": "1.00"}), by=min(self.roles)).prove()
        proof["head"] = signed(parse_head(proof["head"]).text, signers)
        for entry in proof["members"]:
            if entry["index"] in self.approvals:
                entry["approval"] = self.approvals[entry["index"]]
                proof["format"] = "bitnexus-proof/3"
        if edit is not None:
            edit(proof)
        policy["cluster_id"] = chain.cluster_id
        return PolicyCase(name, json.dumps(proof), policy, expected)


def replaced():
    """All three members are replaced, one at a time."""
    history = History().join(4, "12").remove(1, "234").join(5, "23").remove(2, "345")
    return history.join(6, "45").remove(3, "456")


def _majority_cases():
    plain, learner = History(), History().change("add", 4)
    yield plain.case("two of three", "13", names("13"))
    yield plain.case("one of three", "1", "head")
    yield plain.case("one signature twice", "11", "head")
    yield plain.case("a stranger", "14", "head")
    yield learner.case("a learner", "14", "head")
    yield learner.case("a learner is not listed", "124", names("12"))
    yield History().join(4).case("half of four", "12", "head")
    yield History().remove(3, "12").case("a removed voter", "13", "head")


def _change_cases():
    def reuse(proof):
        proof["members"][3]["approval"] = proof["members"][2]["approval"]

    def use_head(proof):
        proof["members"][2]["approval"] = proof["head"]

    def forge(proof):
        text, _, _ = proof["members"][2]["approval"].rpartition("\n\n")
        _, _, others = proof["members"][3]["approval"].rpartition("\n\n")
        proof["members"][2]["approval"] = f"{text}\n\n{others}"

    yield replaced().case("all members replaced", "46", names("46"))
    yield replaced().case("one of the new members", "4", "head")
    yield History().join(4, "1").join(5, "145").case("an approval by one member", "145", "members")
    yield History().join(4, "14").remove(2, "14").case("self-approval", "14", "members")
    yield replaced().case("the approval of another block", "45", "members[3].approval", edit=reuse)
    yield replaced().case("a head as an approval", "45", "members[2].approval", edit=use_head)
    yield replaced().case("another approval's signatures", "45", "members[2].approval", edit=forge)
    yield History().join(4).remove(3).case("the old majority signs the head", "12", names("12"))
    late = History().join(4).remove(1, "23").remove(2, "34")
    yield late.case("a later approval settles an earlier change", "34", names("34"))
    sybils = History().join(4, "1").join(5, "14").remove(2, "145").remove(3, "145")
    yield sybils.case("one key adds its own members", "145", "members")
    yield History().remove(2, "1").remove(3, "1").case("one key removes the others", "1", "members")
    yield History().join(4, "12").case("one key omits a change", "14", "head", shown=1)


def _recovery_cases():
    def recovered(number=1):
        history = History().change("recover", number)
        return history, [history.chain.blocks[-1].hash.hex()]

    (alone, accepted), (_, other) = recovered(), recovered(2)
    yield alone.case("one key recovers and becomes the only voter", "1", "members")
    yield alone.case("a recovery signed by the old majority", "123", "members")
    yield alone.case("one key omits its recovery", "1", "head", shown=1)
    yield alone.case("accepted recovery", "1", ["node1"], accepted_recoveries=accepted)
    yield alone.case("another recovery at that index", "1", "members", accepted_recoveries=other)
    yield alone.case("pinned: a recovery", "1", "members", keys=keys("1"))
    grown = recovered()[0].join(4, "1").join(5, "14")
    yield grown.case("growth after a recovery", "45", names("45"), accepted_recoveries=accepted)
    yield grown.case("pinned: an omitted recovery", "145", "head", shown=1, keys=keys("145"))
    twice = recovered()[0].join(4, "1").change("recover", 4)
    yield twice.case("a second recovery", "4", "members", accepted_recoveries=accepted)


def _pinned_cases():
    plain = History()
    yield plain.case("pinned: a majority by default", "13", names("13"), keys=keys("123"))
    yield plain.case("pinned: below the threshold", "13", "head", keys=keys("123"), threshold=3)
    yield plain.case("pinned: other keys sign", "13", "head", keys=keys("2"))
    yield plain.case("pinned: one key listed twice", "1", "head", keys=keys("112"), threshold=2)
    yield replaced().case("pinned: changes are not followed", "456", "head", keys=keys("123"))
    yield History().join(4).case("pinned: no approval is needed", "4", ["node4"], keys=keys("4"))


def _account_cases():
    def cosigned(proof, **signers):
        return proof | {
            field: signed(parse_head(proof[field]).text, numbers)
            for field, numbers in signers.items()
            if proof[field] is not None
        }

    def statement(head, newest):
        return [cosigned(one, head=head, newest=newest) for one in BANK.statement("ada", limit=6)]

    payment = BANK.decision("payment", "ada")
    for name, pages, expected in (
        ("a decision", [cosigned(payment, head="12")], names("12")),
        ("a decision with one signature", [payment], "head"),
        ("a statement", statement("12", "12"), names("12")),
        ("a statement that one member closes", statement("12", "2"), "newest"),
        ("a page with one signature", statement("1", "12")[:1] + statement("12", "12")[1:], "head"),
    ):
        yield PolicyCase(name, lines(pages), {"cluster_id": BANK.cluster_id.hex()}, expected)


def policy_cases():
    groups = (_majority_cases, _change_cases, _recovery_cases, _pinned_cases, _account_cases)
    return [case for group in groups for case in group()]


INVALID_POLICIES = [
    "{",
    "null",
    "{}",
    *(
        json.dumps({"cluster_id": History().chain.cluster_id} | fields)
        for fields in (
            {"key": keys("1")},
            {"keys": ["00"]},
            {"keys": keys("1")[0]},
            {"threshold": 1},
            {"keys": keys("12"), "threshold": 0},
            {"keys": keys("11"), "threshold": 2},
            {"keys": keys("12"), "threshold": True},
            {"accepted_recoveries": [1]},
        )
    ),
]
