"""Comparing PostgreSQL with the chain finds planted differences, and no others."""

from math import inf, isfinite, ldexp, nextafter
from random import Random
from struct import unpack

import pytest
from psycopg.sql import SQL, Identifier

from bitnexus.storage.postgres.checkpoint import CheckpointStore
from bitnexus.storage.postgres.compare import Comparison, Difference, DifferenceKind, compare
from bitnexus.storage.postgres.schema import CheckpointSchemaError

pytestmark = pytest.mark.postgres

CHANGED, EXTRA, MISSING = DifferenceKind.CHANGED, DifferenceKind.EXTRA, DifferenceKind.MISSING

ODD_PAYLOADS = [
    None,
    True,
    0,
    -(1 << 63),
    (1 << 64) - 1,
    1.0,
    -0.0,
    0.1,
    123456789.125,
    1e15,
    1e16,
    1e18,
    1e19,
    1e22,
    1.2345678901234568e18,  # jsonb writes 1234567890123456800, which is not a float
    2.0**63,
    1e300,
    1.7976931348623157e308,
    5e-324,
    1e-7,
    -2.5e-7,
    "",
    '\u0001 \\u0000 \\ " / \u2028 \U0001f600',
    [],
    {},
    {"": {"b": [1, [2.0, [None, False]]], "a": "ä", "aa": "Ä", "B": 1e20}},
    ["x" * 60_000],
    [{"n": n} for n in range(300)],
]


@pytest.mark.asyncio
async def test_every_payload_a_transaction_may_hold_is_stored(store, chain):
    """Extreme numbers, unusual text and deep nesting are stored as jsonb and compare equal."""
    chain.add([chain.transaction(payload) for payload in ODD_PAYLOADS])
    await store.append(chain.blocks)
    expected = Comparison(1, 1, 2, 1 + len(ODD_PAYLOADS), None)
    assert expected == await compare(store, chain, through=1)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("column", "changed"),
    [
        ("id", "gen_random_uuid()"),
        ("user_id", "user_id || ' '"),
        ("kind", "'gift'"),
        ("raw", "raw || '\\x00'"),
        ("raw", "set_byte(raw, 30, 0)"),
        ("payload", """payload || '{"amount": 7}'"""),
        ("payload", """payload || '{"amount": "1"}'"""),
        ("payload", """payload || '{"amount": true}'"""),  # true == 1 in Python
        ("payload", """payload || '{"amount": 1.0}'"""),  # 1.0 == 1 in Python
        ("payload", """payload || '{"more": null}'"""),
        ("payload", "payload - 'memo'"),
        ("payload", "'[]'"),
        ("payload", "repeat('9', 9000)::jsonb"),  # more digits than json reads
        ("payload", "(repeat('[', 6000) || repeat(']', 6000))::jsonb"),  # deeper than json reads
    ],
)
async def test_a_changed_column_of_a_transaction_is_named(store, chain, column, changed):
    """Each column is recomputed from the bytes in the chain."""
    chain.grow(blocks=4)
    await store.append(chain.blocks)
    query = SQL("UPDATE bitnexus.transactions SET {} = {} WHERE block_index = 2 AND position = 1")
    await store.connection.execute(query.format(Identifier(column), SQL(changed)))
    difference = (await compare(store, chain, through=4)).difference
    assert Difference(CHANGED, 2, 1, column) == difference
    assert f"block 2, transaction 1: changed in column {column}" == str(difference)


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("payload", "changed"),
    [
        ((1 << 63) + 1, "9223372036854775808"),
        (1e18, "1000000000000000050"),
        (0.1, "0.10000000000000000001"),
        (0.0, "1e-400"),
    ],
)
async def test_numbers_that_round_to_the_same_float_are_distinguished(
    store, chain, payload, changed
):
    """Large integers and decimals are compared digit by digit."""
    chain.add([chain.transaction(payload)])
    await store.append(chain.blocks)
    assert (await compare(store, chain, through=1)).difference is None
    await store.connection.execute(
        "UPDATE bitnexus.transactions SET payload = %s::jsonb WHERE block_index = 1", (changed,)
    )
    difference = (await compare(store, chain, through=1)).difference
    assert Difference(CHANGED, 1, 0, "payload") == difference


def floats_at_random():
    """Yield finite floats with random bits, decimal amounts, and binary fractions."""
    random = Random(1)
    for _ in range(2_000):
        (number,) = unpack(">d", random.randbytes(8))
        if isfinite(number):
            yield number
        yield round(random.uniform(-1e9, 1e9), random.randrange(9))
        yield random.getrandbits(53) / 64  # two decimals may be equally near


def powers_of_two():
    """Yield each power of two and its neighbours, the hardest cases for shortest printing."""
    for exponent in range(-1074, 1024):
        power = ldexp(1.0, exponent)
        yield from (nextafter(power, 0.0), power, nextafter(power, inf))


@pytest.mark.asyncio
@pytest.mark.parametrize("numbers", [floats_at_random, powers_of_two])
async def test_every_float_compares_equal_to_its_jsonb(store, chain, numbers):
    """The way that jsonb prints digits must not cause a false report of tampering."""
    chain.add([chain.transaction(list(numbers()))])
    await store.append(chain.blocks)
    assert (await compare(store, chain, through=1)).difference is None


NUMBERS = ("version", "term", "transaction_count", "timestamp_us", "nonce")
HASHES = ("cluster_id", "previous_hash", "transactions_root", "history_root", "sealer", "hash")


@pytest.mark.asyncio
@pytest.mark.parametrize("column", [*NUMBERS, *HASHES, "signature"])
async def test_a_changed_column_of_a_block_is_named(store, chain, column):
    chain.grow(blocks=4)
    await store.append(chain.blocks)
    changed = SQL("{0} + 1") if column in NUMBERS else SQL("{0} || '\\x00'")
    query = SQL("UPDATE bitnexus.blocks SET {} = {} WHERE index = 4")
    name = Identifier(column)
    await store.connection.execute(query.format(name, changed.format(name)))
    assert (
        Difference(CHANGED, 4, None, column) == (await compare(store, chain, through=4)).difference
    )


@pytest.mark.asyncio
async def test_a_derived_time_is_compared_too(store, chain):
    """An UPDATE cannot change this generated column, but the owner can change its expression."""
    chain.grow(blocks=2)
    await store.append(chain.blocks)
    await store.connection.execute(
        "ALTER TABLE bitnexus.blocks ALTER COLUMN sealed_at SET EXPRESSION AS"
        " (timestamptz '2020-01-01 00:00:00+00')"
    )
    difference = (await compare(store, chain, through=2)).difference
    assert Difference(CHANGED, 0, None, "sealed_at") == difference


COPY_OF_A_ROW = """
    INSERT INTO bitnexus.transactions
    SELECT gen_random_uuid(), {}, {}, user_id, kind, payload, raw
    FROM bitnexus.transactions WHERE block_index = 2 AND position = 2
"""


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("block_index", "position"), [(2, 3), (2, -1), (4, 3), (5, 0), (7, 0), (-1, 0)]
)
async def test_an_extra_transaction_is_named(store, chain, block_index, position):
    """The row is planted within a block, at its end, or at an index without a block."""
    chain.grow(blocks=4)
    await store.append(chain.blocks)
    await store.connection.execute(SQL(COPY_OF_A_ROW).format(block_index, position))
    difference = (await compare(store, chain, through=4)).difference
    assert Difference(EXTRA, block_index, position) == difference


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("plant", "difference"),
    [
        (
            "DELETE FROM bitnexus.transactions WHERE block_index = 3 AND position = 2",
            Difference(MISSING, 3, 2),
        ),
        (
            "DELETE FROM bitnexus.transactions WHERE block_index = 4 AND position = 1",
            Difference(MISSING, 4, 1),
        ),
        (
            "UPDATE bitnexus.transactions SET position = 9 WHERE block_index = 3 AND position = 2",
            Difference(MISSING, 3, 2),
        ),
        ("DELETE FROM bitnexus.blocks WHERE index = 3", Difference(MISSING, 3, None)),
        ("UPDATE bitnexus.blocks SET index = 5 WHERE index = 4", Difference(MISSING, 4, None)),
        ("UPDATE bitnexus.blocks SET index = -1 WHERE index = 3", Difference(EXTRA, -1, None)),
        (
            "UPDATE bitnexus.checkpoint SET hash = decode(repeat('ab', 32), 'hex')",
            Difference(CHANGED, 4, None, "checkpoint.hash"),
        ),
        (
            "UPDATE bitnexus.checkpoint SET index = 3",
            Difference(CHANGED, 3, None, "checkpoint.hash"),
        ),
        (
            """
            UPDATE bitnexus.checkpoint
            SET index = 3, hash = (SELECT hash FROM bitnexus.blocks WHERE index = 3)
            """,
            Difference(EXTRA, 4, None),
        ),
    ],
)
async def test_the_first_wrong_row_is_named(store, chain, plant, difference):
    """The cases are missing rows, extra rows, and a progress that does not match the rows."""
    chain.grow(blocks=4)
    await store.append(chain.blocks)
    assert (await compare(store, chain, through=4)).difference is None
    await store.connection.execute(plant)
    assert difference == (await compare(store, chain, through=4)).difference


@pytest.mark.asyncio
async def test_compare_covers_what_both_sides_have(store, chain):
    """The chain may be behind or ahead of PostgreSQL."""
    chain.grow(blocks=4)
    await store.append(chain.blocks)
    heard = []
    shorter = await compare(store, chain, through=2, on_block=heard.append)
    assert Comparison(2, 4, 3, 7, None) == shorter
    assert [0, 1, 2] == heard
    chain.grow(blocks=4)
    assert Comparison(4, 4, 5, 13, None) == await compare(store, chain, through=8)


@pytest.mark.asyncio
async def test_compare_spans_several_fetches(store, chain):
    chain.grow(blocks=5, transactions=400)
    await store.append(chain.blocks)
    assert Comparison(5, 5, 6, 2001, None) == await compare(store, chain, through=5)


@pytest.mark.asyncio
async def test_compare_without_tables_is_an_error(database, chain):
    """Missing tables must not be reported as equal to the chain."""
    async with await CheckpointStore.connect(database, cluster_id=chain.cluster_id) as store:
        with pytest.raises(CheckpointSchemaError, match="no checkpoints"):
            await compare(store, chain, through=0)


@pytest.mark.asyncio
async def test_rows_without_any_progress_are_extra(store, chain):
    await store.append(chain.blocks)
    await store.connection.execute("UPDATE bitnexus.checkpoint SET index = -1")
    difference = (await compare(store, chain, through=0)).difference
    assert Difference(EXTRA, 0, None) == difference
    assert "block 0: extra" == str(difference)


class BusyStore(CheckpointStore):
    """A store whose tables another writer extends between any two reads."""

    async def progress(self):
        """Append a block immediately after the progress is read."""
        found = await super().progress()
        self.chain.grow(blocks=1)
        await self.writer.append(self.chain.blocks[-1:])
        return found


@pytest.mark.asyncio
async def test_compare_uses_one_snapshot(store, database, chain):
    chain.grow(blocks=3)
    await store.append(chain.blocks)
    async with await BusyStore.connect(database, cluster_id=chain.cluster_id) as busy:
        busy.writer, busy.chain = store, chain
        assert Comparison(3, 3, 4, 10, None) == await compare(busy, chain, through=9)
