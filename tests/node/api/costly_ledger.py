"""A ledger in which every field has its costliest legal value, and the costliest write requests.

The fields of an operation share 64 KiB, so each way to fill that space has operations of its own.
"""

from types import SimpleNamespace

import msgspec
from nacl.signing import SigningKey

from bitnexus.consensus.accounts import operations as limits
from bitnexus.consensus.transaction import MAX_KIND_BYTES, MAX_USER_ID_BYTES
from bitnexus.node.api.routes import ROUTES
from bitnexus.node.protocol.batch_limits import MAX_BATCH_TRANSACTIONS
from bitnexus.node.protocol.input.account_requests import (
    NewReversal,
    NewTransfer,
    encode_follow_up,
    encode_transfer,
)
from bitnexus.node.protocol.input.operations import update_operation
from bitnexus.node.protocol.input.signing import listed_signatures, sign_all
from tests.node.api.route_cases import Case, Subjects
from tests.node.books_stage import with_ids
from tests.node.real_nodes import free_ports


def nested(size_bytes):
    """Return the JSON that takes the most objects: a list for each stored byte."""
    value = []
    for _ in range(29):
        value = [value]
    return {"": [value] * ((size_bytes - 5) // 30)}


def escaped(size_bytes):
    """Return the JSON that takes the most text: six bytes for each stored byte."""
    return {"": "\1" * (size_bytes - 5)}


DAY, CURRENCY, AMOUNT = "2020-06-01", "C" * 16, "9" * 12 + "." + "9" * 18
PAYER, PAYEE, USER = (f"c:{name}".ljust(MAX_USER_ID_BYTES, '"') for name in "abu")
WIDE = [f"c:w{number}:".ljust(90, '"') for number in range(limits.MAX_POSTINGS - 1)]
KEYRING = {
    bytes(key.verify_key): SimpleNamespace(sign=lambda message, key=key: key.sign(message)[:64])
    for key in (SigningKey(bytes([n]) * 32) for n in range(limits.MAX_SIGNATURES))
}
KEYS = [key.hex() for key in KEYRING][: limits.MAX_KEYS]
PAYLOADS = [nested(62_000), escaped(62_000)]
NOTES = [fill(limits.MAX_ACCOUNT_METADATA_BYTES) for fill in (nested, escaped)]
TEXTS = {
    "date": DAY,
    "memo": "\1" * limits.MAX_MEMO_BYTES,
    "reference": "\1" * limits.MAX_REFERENCE_BYTES,
    "valid_until": "9999-01-01T00:00:00Z",
}
HOLD = {"hold_s": limits.MAX_HOLD_S}
SMALL = {"from": "c:n", "to": "c:e", "amount": "1", "currency": CURRENCY}
NARROW = TEXTS | {"from": PAYER, "to": PAYEE, "amount": AMOUNT, "currency": CURRENCY}
HEAVY = [NARROW | {"metadata": one} for one in PAYLOADS]
RECORDS = [{"user_id": USER, "kind": "k" * MAX_KIND_BYTES, "payload": one} for one in PAYLOADS]
SIGNERS = {"keys": KEYS, "threshold": len(KEYS)}
MAY_BE_REFUSED = (200, 201, 413)


def wide(amount, names=WIDE, payer=PAYER):
    lines = [(payer, -amount * len(names)), *((name, amount) for name in names)]
    return TEXTS | {
        "postings": [{"account": a, "amount": str(n), "currency": CURRENCY} for a, n in lines]
    }


TAKEN = [
    body | {"id": f"c:taken{number}"}
    for number, body in enumerate(
        [SMALL | {"metadata": [[]] * 60_000}, wide(1, ["c:absent"] * len(WIDE), "c:n"), wide(1)]
    )
]
RETRIED = {"id": "c:retried", "original": "c:retried-hold"}
"""A small request whose stored decision has the most results."""


def opening(name, metadata):
    fields = {"currency": CURRENCY, "decimals": 18, "floor": "none", "ceiling": "9" * 18}
    return fields | {"account": name, "metadata": metadata}


def listed(kind, bodies, **options):
    return {"operations": [{kind: body} for body in bodies], **options}


async def fill(http, node):
    """Record the costly data, and return the subjects of the read requests."""

    async def post(path, body):
        body = with_ids(path, body)
        response = await http.post(f"/api/v1/ledger/{path}?timeout_ms=60000", json=body)
        assert response.is_success, response.text
        return response.json()

    async def record(kind, bodies, at_once=1, **options):
        for start in range(0, len(bodies), at_once):
            body = listed(kind, bodies[start : start + at_once], **options)
            last = (await post("operations", body))["results"][-1]
            assert last["status"] not in {"declined", "failed"}, str(last)[-600:]
        return last

    own = [*((name, NOTES[0]) for name in (PAYER, PAYEE, "c:n")), ("c:e", NOTES[1])]
    await record("open", [opening(*one) for one in own], 4)
    others = [opening(name, NOTES[n > 100]) | SIGNERS for n, name in enumerate(WIDE)]
    await record("open", others, 100)
    await record("lock_period", [{"through": "2000-01-01"}] * 1000, 1000)
    first = await post("transactions", RECORDS[0] | {"key": "k" * 255})
    await post("transaction-batches", {"transactions": RECORDS[1:] * 20})
    batch = await post("transaction-batches", {"transactions": RECORDS[:1] * 12})
    await record("transfer", [wide(1000) | HOLD | {"id": "c:wide"}])
    await record("transfer", [wide(1000, [PAYEE] * 200) | {"id": "c:paid"}])
    widest = await record("transfer", [wide(1)] * 45)
    reversal = await record(
        "reverse", [signed({"original": widest["id"], "id": "c:r"}, node.cluster_id)]
    )
    await record("transfer", [HEAVY[0] | HOLD | {"id": "c:hold"}])
    part = {"original": "c:hold", "amount": "1", "final": False}
    payloads = PAYLOADS[:1] * 8 + PAYLOADS[1:] * 24
    await record("capture", [part | {"metadata": one} for one in payloads], 8)
    member = await record("transfer", HEAVY[:1] * 4, 4, atomic=True)
    inheriting = await _inherit_in_one_block(node)
    repeated = wide(1, ["c:absent"] * len(WIDE), "c:n")
    for _ in range(12):  # declines have the most postings per stored byte
        await post("operations", listed("transfer", [repeated] * 8))
    await record(
        "transfer", [NARROW | {"hold_s": 10**6, "metadata": one} for one in payloads[::-1]], 8
    )
    await _record_taken_ids(post)
    blocks = [batch["receipts"][-1]["index"], inheriting, member["index"], widest["index"]]
    return Subjects(
        payer=PAYER,
        payee=PAYEE,
        searched=PAYER,
        name_lists=[["c:n"] * 400, ["c:e"] * 400],
        hold="c:hold",
        reversal=reversal["id"],
        member=member["id"],
        reference=TEXTS["reference"],
        day=DAY,
        user=USER,
        kind=RECORDS[0]["kind"],
        key="k" * 255,
        record=first["id"],
        blocks=blocks,
    )


async def _record_taken_ids(post):
    """Record large operations that need no money, and whose ids the write cases use again."""
    for transfer in TAKEN:
        await post("operations", listed("transfer", [transfer]))
    await post("operations", listed("transfer", [wide(1) | HOLD | {"id": RETRIED["original"]}]))
    await post("operations", listed("capture", [RETRIED]))


async def _inherit_in_one_block(node):
    """Fill a block with small updates whose events repeat the account's metadata."""
    raws = [update_operation("c:e", ceiling=10**17 + n) for n in range(limits.MAX_BATCH_OPERATIONS)]
    outcomes = await node.submit(raws, timeout_s=60, is_ordered=True)
    return outcomes[0].receipt.index


def signed(body, cluster_id):
    """Add the most signatures to a transfer, or to the reversal of `original`."""
    if "original" in body:
        raw = encode_follow_up("reverse", body["original"], NewReversal(id=body["id"]))
    else:
        raw = encode_transfer(msgspec.convert(body, NewTransfer))
    (raw,) = sign_all(cluster_id, [raw], KEYRING)
    return body | {"signatures": msgspec.to_builtins(listed_signatures(raw))}


def _reused_ids():
    """Return lists of small operations whose ids belong to large operations, stored or pending."""
    most, lists = limits.MAX_BATCH_OPERATIONS, []
    for taken in TAKEN:
        conflict = SMALL | {"id": taken["id"]}
        lists += [
            listed("transfer", [conflict] * most),
            listed("transfer", [conflict] * 100, dry_run=True),
            {"groups": [[{"transfer": conflict}, {"transfer": SMALL}]] * 100, "operations": []},
        ]
    versions = [SMALL | {"id": "c:pending", "amount": str(n)} for n in range(1, most)]
    return [
        *lists,
        listed("transfer", [TAKEN[0] | {"id": "c:pending"}, *versions]),
        listed(
            "atomic",
            [
                [{"transfer": version | {"id": name}} for name in ("c:a", "c:b")]
                for version in versions[: most // 2]
            ],
        ),
        listed("atomic", [[{"transfer": SMALL | {"id": f"c:g{n}"}}] for n in range(most)]),
        listed("transfer", [SMALL | {"id": one["id"]} for one in TAKEN], atomic=True),
        listed("transfer", TAKEN * 4),
        listed("capture", [RETRIED] * 50),
        listed("capture", [RETRIED] * 12, dry_run=True),
    ]


def write_cases(cluster_id):
    """Return the cases of each route that is not a GET, by its operation id."""
    return identified(_write_cases(cluster_id))


def identified(cases):
    """Give an id to each payment in the cases of some routes."""
    paths = {route.operation_id: route.path for route in ROUTES}
    return {
        name: [case._replace(body=with_ids(paths[name], case.body)) for case in listed_cases]
        for name, listed_cases in cases.items()
    }


def _write_cases(cluster_id):
    most = limits.MAX_BATCH_OPERATIONS
    draw = {"sources": WIDE[: limits.MAX_SOURCES], "to": PAYEE, "up_to": "all", "at_least": "0"}
    transfers = [
        *HEAVY,
        signed(wide(1) | HOLD | {"id": "c:signed"}, cluster_id),
        SMALL | {"if_available": {name: {"min": "0", "max": "99999"} for name in WIDE}},
    ]
    declined = [SMALL | {"if_version": dict.fromkeys(WIDE, 1)}, draw | {"currency": CURRENCY}]
    lists = [
        listed("update", [{"account": "c:e", "closed": False}] * most),
        listed("update", [{"account": "c:n", "closed": False}] * 200),
        listed("increase", [{"original": "c:wide", "hold_s": 5}] * 100),
        listed("void", [{"original": "c:hold", "amount": "1"}] * most),
        listed("capture", [{"original": "c:wide"}] * 8, dry_run=True),
        listed("reverse", [{"original": "c:paid", "amount": "1"}] * 19, atomic=True),
        listed("open", [opening(f"c:o{n}", NOTES[0]) for n in range(60)], atomic=True),
        listed("lock_period", [{"through": "2000-01-01"}] * 100),
        {"groups": [[{"transfer": HEAVY[0]}] * 4] * 4, "operations": []},
    ]
    conflicts = [SMALL | {"id": TAKEN[0]["id"]}] * most
    batches = [HEAVY[:1] * 16, [wide(1)] * 16, [SMALL] * most]
    tiny = [{"user_id": "c:", "kind": "k", "payload": 0}] * MAX_BATCH_TRANSACTIONS
    taken = [tiny[0] | {"user_id": USER, "key": "k" * 255}] * 1000
    change = SIGNERS | {"metadata": NOTES[0], "frozen": "debits", "closed": False}
    member = {"name": "other", "public_key": KEYS[0], "peer": _address(), "http": _address()}
    token = {"name": "t" * 63, "digest": KEYS[0], "may": ["record"], "strict_ids": True}
    token |= {"users": [f"{n:x}*" for n in range(2000)], "booking_days": 36_500}
    token |= {"expires": "9999-01-01T00:00:00Z", "all_accounts": False}
    heavy = TEXTS | {"amount": "1", "metadata": PAYLOADS[0]}

    def cases(bodies, statuses=(200, 201)):
        return [Case(body=body, statuses=statuses) for body in bodies]

    def parts(**more):
        return [Case("c:hold", body=heavy | more), Case("c:wide", body=wide(1, WIDE[:300]) | more)]

    return {
        "recordTransactions": cases([*RECORDS, RECORDS[0] | {"user_id": "c:v", "if_last": None}]),
        "recordBatch": cases({"transactions": one} for one in (RECORDS[:1] * 16, tiny))
        + cases([{"transactions": taken}], (409,)),
        "openAccount": cases([opening("c:new", NOTES[0]) | SIGNERS | {"key": "k" * 255}]),
        "issueToken": cases([token]),
        "revokeToken": [Case(token["name"])],
        "updateAccount": [
            Case(PAYEE, body={"metadata": NOTES[0]}),
            Case(WIDE[0], body=change),
        ],
        "transfer": cases(transfers) + cases(declined, (409,)),
        "transferBatch": cases(({"transfers": one} for one in batches), MAY_BE_REFUSED)
        + cases([{"transfers": conflicts}], (409,)),
        "recordOperations": cases([*lists, listed("transfer", HEAVY * 8)], MAY_BE_REFUSED)
        + cases(_reused_ids(), (*MAY_BE_REFUSED, 409, 422, 503)),  # 503 if partly recorded
        "captureHold": parts(final=False) + parts(final=False, force=True),
        "voidHold": parts(),
        "increaseHold": parts(**HOLD),
        "reverseTransfer": [Case("c:paid", body=heavy)],
        "lockPeriod": cases([{"through": "2000-01-01", "reopen": True}]),
        "addMember": cases([member]),
        "moveMember": [Case("node1", body={"http": _address()})],
        "promoteMember": [Case("other", statuses=(404, 409))],
        "removeMember": [
            Case("other", statuses=(200, 404)),
            Case("other", body=member, statuses=(404,)),
        ],
        "transferLeadership": cases([{"to": "node1"}], (422,)),
        "upgradeChain": [Case(), *cases([{"to": 5}])],
        "setRecoveryKey": cases([{"public_key": KEYS[1]}]),
        "confirmClock": [Case()],
    }


def _address():
    return f"127.0.0.1:{free_ports(1)[0]}"
