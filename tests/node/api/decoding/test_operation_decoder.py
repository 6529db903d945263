"""A list decodes to the same operations or the same error in slices and item by item."""

import json
from random import Random
from uuid import UUID

import pytest

from bitnexus.node.api.decoding import operation_decoder
from bitnexus.node.api.decoding.operation_decoder import read_batch, read_operation, read_operations
from bitnexus.node.protocol.input import operations
from bitnexus.node.protocol.input.operation_lists import MEMBER_SHAPES
from bitnexus.node.protocol.problem_kinds import ProblemError

ID = str(UUID(int=7))
SIMPLE = {"from": "b", "to": "a", "amount": "19.90", "currency": "EUR"}
POSTINGS = [
    {"account": account, "amount": amount, "currency": "EUR"}
    for account, amount in (("z", "-1.50"), ("a", "+2"), ("b", "-0.5"))
]
SIGNATURES = [{"key": digit * 64, "signature": digit * 128} for digit in "b1a"]
TAKEN = [
    SIMPLE | {"id": ID, "signatures": SIGNATURES},
    SIMPLE | {"id": ID},
    SIMPLE | {"id": "order-17"},
    SIMPLE | {"id": "order-17", "key": None, "amount": "100", "memo": None},
    SIMPLE | {"id": ID, "date": "2024-02-29", "memo": 'ü"\\', "reference": "r"},
    SIMPLE | {"id": ID, "metadata": {"b": [1, 0.5], "a": None}},
    {"id": "order-17", "postings": POSTINGS},
    SIMPLE | {"id": "stay-4", "hold_s": 86_400},
]
ODD = {
    "id": [None, "7", "", "u\u0308", "x" * 256, "x" * 257, "0" * 32, f"{{{ID}}}", "z" + ID[1:]],
    "key": [None, "", "k"],
    "from": [None, "", "a", "ü" * 129],
    "to": [None, "b", "\0"],
    "amount": [
        None,
        "",
        "0",
        "-1",
        "-10",
        "1.",
        "1.5.0",
        "010",
        ".0",
        "0.0",
        "1.0.0",
        "01",
        "+1",
        "1e0",
        "1." + "0" * 99,
        1,
    ],
    "currency": [None, "eur"],
    "postings": [None, [], POSTINGS, POSTINGS[:2], POSTINGS[1:2]],
    "hold_s": [None, 0, 5, -1, True, 2**64],
    "if_version": [{}, {"a": 1}],
    "date": ["", "2023-02-29"],
    "memo": ["", "m" * 1025],
    "metadata": [False, 2**64, "\0", "m" * 70_000, json.loads("[" * 33 + "]" * 33)],
    "signatures": [None, [], SIGNATURES[:1], SIGNATURES * 2, [{"key": "a" * 64, "signature": ""}]],
    "reference": ["", "r", "r" * 257],
    "original": [None, "", ID, "u\u0308"],
    "final": [True, False],
    "force": [True, False, None, 1],
    "valid_until": ["2030-01-01T00:00:00Z"],
    "sources": [["b", "c"]],
    "up_to": ["5"],
    "at_least": ["1"],
    "if_available": [{"b": {"min": "1"}}],
    "unknown": [1],
}
FOLLOW_UP = {"original": "stay-4", "id": "stay-4:end"}
MEMBERS = [
    *(("transfer", one) for one in [SIMPLE, *TAKEN]),
    ("void", FOLLOW_UP),
    ("capture", FOLLOW_UP | {"amount": "1.50"}),
    ("capture", {"original": ID, "id": "k", "date": "2024-02-29", "metadata": {"a": 1}}),
]
INSERTED = [
    *(b'"to":"c",', b'"id":"x",', b'"a":2,', b'"memo":null,"memo":null,', b'"amount":"2",'),
    *(b'"metadata":0.1234567890123456789012,', b'"void":{"original":"a"},', b"},{"),
]


@pytest.fixture
def compare(monkeypatch):
    monkeypatch.setattr(operations, "new_transaction_id", lambda: bytes(16))

    decoders = [operation_decoder._decode_slice, lambda *_: None]

    async def compared(read, *arguments, **options):
        results = []
        for decode_slice in decoders:
            monkeypatch.setattr(operation_decoder, "_decode_slice", decode_slice)
            try:
                results.append(await read(*arguments, **options))
            except ProblemError as error:
                results.append(error.problem)
        assert results[0] == results[1], arguments

    return compared


def text(document):
    return json.dumps(document).encode()


@pytest.mark.asyncio
async def test_valid_items_are_decoded_once(monkeypatch):
    monkeypatch.delattr(operation_decoder, "_decode_item")
    items = [{kind: body} for kind, body in [("reverse", FOLLOW_UP), *MEMBERS]]
    assert len(items) == len((await read_operations(text({"operations": items}))).members)
    assert len(TAKEN) == len((await read_batch(text({"transfers": TAKEN}))).members)


@pytest.mark.asyncio
@pytest.mark.parametrize("items", [[{}], [{}, {"void": FOLLOW_UP, "capture": FOLLOW_UP}]])
async def test_an_item_must_have_exactly_one_kind(items):
    for listed in (items, items[-1:]):
        with pytest.raises(ProblemError) as raised:
            await read_operations(text({"operations": listed}))
        assert "exactly one" in raised.value.problem.errors[0].detail


@pytest.mark.asyncio
@pytest.mark.parametrize(("kind", "usual"), MEMBERS)
async def test_each_value_of_each_field_is_decoded_alike(compare, kind, usual):
    assert {*MEMBER_SHAPES[kind].__struct_encode_fields__} <= {*ODD}, "add the new field to ODD"
    for field, values in ODD.items():
        for value in values:
            await compare(read_operations, text({"operations": [{kind: usual | {field: value}}]}))


@pytest.mark.asyncio
@pytest.mark.parametrize("seed", range(4))
async def test_random_lists_are_decoded_alike(compare, seed):
    random = Random(seed)

    def varied(body):
        fields = random.sample(list(ODD), random.choice([0, 0, 0, 1, 2]))
        return body | {field: random.choice(ODD[field]) for field in fields}

    def damaged(body):
        at = 1 + random.choice([at for at, byte in enumerate(body[:2000]) if byte == ord("{")])
        return random.choice([body, body[:at] + random.choice(INSERTED) + body[at:]])

    for _ in range(200):
        members = [{kind: varied(body)} for kind, body in random.sample(MEMBERS, 3)]
        more = random.choice([{}, {"atomic": True}, {"dry_run": True}, {"groups": [members[1:]]}])
        await compare(read_operations, damaged(text({"operations": members} | more)))
        await compare(
            read_batch, damaged(text({"transfers": list(map(varied, random.sample(TAKEN, 3)))}))
        )


def test_an_omitted_bound_does_not_hide_a_duplicate_key():
    body = text(SIMPLE | {"hold_s": 5, "if_available": {"b": {"min": "1"}}})
    with pytest.raises(ProblemError) as raised:
        read_operation(b'{"hold_s":9,' + body[1:], "transfer")
    assert raised.value.problem.errors[0].detail == "is a duplicate key"
