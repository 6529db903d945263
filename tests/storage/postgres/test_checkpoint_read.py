"""A row read back from PostgreSQL yields a block or is reported as damaged."""

import pytest
from psycopg.sql import SQL, Identifier

from bitnexus.storage.postgres.read import StoredBlockError, stored_block
from bitnexus.storage.postgres.rows import BLOCK_COLUMNS

pytestmark = pytest.mark.postgres


@pytest.mark.asyncio
@pytest.mark.parametrize(
    ("column", "value"), [("nonce", "'NaN'"), *((column, "NULL") for column in BLOCK_COLUMNS[1:])]
)
async def test_invalid_column_value_is_reported(store, chain, column, value):
    """This includes values that only an altered table or a corrupt page can contain."""
    chain.grow(blocks=1)
    await store.append(chain.blocks)
    assert chain.blocks[1] == await stored_block(store, 1)
    name = Identifier(column)
    alter = SQL("ALTER TABLE bitnexus.blocks ALTER {} DROP NOT NULL, ALTER {} DROP NOT NULL")
    await store.connection.execute(alter.format(name, Identifier("sealed_at")))
    update = SQL("UPDATE bitnexus.blocks SET {} = {} WHERE index = 1")
    await store.connection.execute(update.format(name, SQL(value)))
    with pytest.raises(StoredBlockError, match="block 1: "):
        await stored_block(store, 1)
