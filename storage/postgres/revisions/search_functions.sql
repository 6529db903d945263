-- Adds the functions of docs/develop/search.md, and describes the columns that a search can misread.

-- The same rules as `bitnexus.id_to_uuid` in Python, which reads 32 characters with `int(text, 16)`.
CREATE FUNCTION bitnexus.id_to_uuid(id text) RETURNS uuid
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    digits CONSTANT text := replace(btrim(replace(replace(id, 'urn:', ''), 'uuid:', ''), '{}'), '-', '');
    number CONSTANT text := substring(digits FROM '^[ \t-\r]*\+?(?:0[xX]_?)?((?:[0-9a-fA-F]_?)*[0-9a-fA-F])[ \t-\r]*$');
    digest bytea;
BEGIN
    IF length(digits) = 32 AND number IS NOT NULL THEN
        RETURN lpad(replace(number, '_', ''), 32, '0');
    END IF;
    digest := sha256('bitnexus-text-id/1'::bytea || '\x00'::bytea || convert_to(normalize(id), 'UTF8'));
    digest := set_byte(digest, 6, get_byte(digest, 6) & 15 | 128);  -- version 8
    digest := set_byte(digest, 8, get_byte(digest, 8) & 63 | 128);  -- the variant of RFC 9562
    RETURN encode(substring(digest FOR 16), 'hex');
END
$$;
COMMENT ON FUNCTION bitnexus.id_to_uuid(text) IS 'The UUID under which the ledger records an id, such as order-17';

CREATE FUNCTION bitnexus.wait_for_block(block_index bigint, timeout interval DEFAULT '5 s') RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    deadline CONSTANT timestamptz := clock_timestamp() + timeout;
BEGIN
    IF block_index IS NULL OR timeout IS NULL THEN
        RAISE null_value_not_allowed USING MESSAGE = 'the block index and the timeout must not be NULL';
    END IF;
    WHILE NOT EXISTS (SELECT FROM bitnexus.checkpoint WHERE index >= block_index) LOOP
        IF current_setting('transaction_isolation') IN ('repeatable read', 'serializable') THEN
            RAISE invalid_transaction_state USING MESSAGE = format(
                'the snapshot of this transaction lacks block %s. Wait in a READ COMMITTED transaction', block_index);
        ELSIF clock_timestamp() >= deadline THEN
            RAISE query_canceled USING MESSAGE = format(
                'the copy lacks block %s after %s. Check its lag with `bitnexus status`', block_index, timeout);
        END IF;
        PERFORM pg_sleep(0.02);
    END LOOP;
END
$$;
COMMENT ON FUNCTION bitnexus.wait_for_block(bigint, interval) IS
    'Returns when the copy has this block, so that later statements see it. Raises an error after the timeout';

COMMENT ON COLUMN bitnexus.transfers.amount IS
    'NULL unless the transfer has two postings. To search by amount, use abs(entries.amount)';
COMMENT ON COLUMN bitnexus.transfers.postings IS
    'Objects with account, amount and currency. Amounts are text without trailing zeros, such as "-49.9"';
COMMENT ON COLUMN bitnexus.transfers.status IS
    'The current status. A fully refunded payment is reversed, and no longer posted';

-- The functions get the owner of the history, even if a superuser runs this file.
DO $$
DECLARE
    owner CONSTANT regrole := (SELECT relowner FROM pg_class WHERE oid = 'bitnexus.entries'::regclass);
BEGIN
    EXECUTE format('ALTER FUNCTION bitnexus.id_to_uuid OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION bitnexus.wait_for_block OWNER TO %s', owner);
END
$$;
