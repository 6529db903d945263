-- Adds `entries_page`, which returns a page of an account's entries for an application's screens.
--
-- A session keeps the function's plan, which it may have made while a partition was empty. The plan
-- must therefore not depend on statistics. The function disables sorts and sequential scans, and each
-- lookup that several indexes could serve requests a range in an order that only the right index has.

-- The function has its caller's privileges and reads only this view, which has no author. It therefore
-- also works for a role that cannot read `decisions`.
CREATE VIEW bitnexus.entry_details AS
SELECT entry.account, entry.version,
    CASE WHEN (own.operation, own.status) = ('transfer', 'held') THEN 'hold' ELSE own.operation END AS kind,
    CASE WHEN own.status IS NOT NULL THEN entry.id END AS transfer,
    entry.amount, entry.balance, entry.held, entry.currency, entry.date,
    (
        SELECT sealed_at FROM bitnexus.blocks
        WHERE index BETWEEN entry.block_index AND entry.block_index ORDER BY index LIMIT 1
    ) AS recorded_at,
    entry.block_index, entry.position,
    coalesce(own.memo, inherited.memo) AS memo,
    coalesce(own.reference, inherited.reference) AS reference,
    array_remove(CASE jsonb_array_length(own.postings)
        WHEN 2 THEN ARRAY[own.postings -> 0 ->> 'account', own.postings -> 1 ->> 'account']
        ELSE ARRAY(
            SELECT line ->> 'account'
            FROM jsonb_array_elements(own.postings) WITH ORDINALITY AS lines (line, number)
            GROUP BY 1 ORDER BY min(number)
        ) END, entry.account) AS counterparties,
    CASE WHEN entry.version > 1 THEN entry.block_index || '-' || entry.position END AS next
FROM bitnexus.entries AS entry
CROSS JOIN LATERAL (
    SELECT operation, status, original, memo, reference, postings FROM bitnexus.decisions
    WHERE block_index = entry.block_index AND position = entry.position LIMIT 1
) AS own
-- A follow-up inherits texts from its original, and a reversed capture inherits them from its hold.
-- The search starts in the follow-up's partition, so that it rarely reads an index of older history.
LEFT JOIN LATERAL (
    WITH RECURSIVE ancestors (original, memo, reference) AS (
        SELECT own.original, own.memo, own.reference
        UNION ALL
        SELECT parent.original, coalesce(child.memo, parent.memo), coalesce(child.reference, parent.reference)
        FROM ancestors AS child, LATERAL (
            SELECT found.* FROM bitnexus.partitions, LATERAL (
                SELECT original, memo, reference FROM bitnexus.decisions
                WHERE id BETWEEN child.original AND child.original
                    AND block_index >= first_index AND block_index < end_index
                ORDER BY id LIMIT 1
            ) AS found
            WHERE first_index <= entry.block_index ORDER BY first_index DESC LIMIT 1
        ) AS parent
        WHERE child.original IS NOT NULL
    )
    SELECT memo, reference FROM ancestors WHERE own.original IS NOT NULL AND original IS NULL LIMIT 1
) AS inherited ON true;
COMMENT ON VIEW bitnexus.entry_details IS 'The rows of the function entries_page; call that function';

CREATE FUNCTION bitnexus.entries_page(account text, page_size integer DEFAULT 100, after text DEFAULT NULL)
RETURNS SETOF bitnexus.entry_details
LANGUAGE plpgsql STABLE ROWS 100 SET search_path = pg_catalog, pg_temp
SET plan_cache_mode = force_generic_plan SET jit = off
SET enable_seqscan = off SET enable_bitmapscan = off SET enable_sort = off SET enable_memoize = off AS $$
DECLARE
    wanted CONSTANT text COLLATE "C" := account;
    before_index bigint := 9223372036854775807;
    before_position integer := 0;
BEGIN
    IF account IS NULL OR page_size IS NULL THEN
        RAISE null_value_not_allowed USING MESSAGE = 'the account and the page size must not be NULL';
    ELSIF page_size NOT BETWEEN 1 AND 1000 THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'page_size must be from 1 to 1000, not %s', page_size);
    ELSIF after COLLATE "C" !~ '^[0-9]{1,18}-[0-9]{1,9}$' THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            '%L is not a cursor. Pass the column `next` of a row, or NULL for the first page', left(after, 40));
    ELSIF after IS NOT NULL THEN
        before_index := split_part(after, '-', 1);
        before_position := split_part(after, '-', 2);
    END IF;

    RETURN QUERY
    SELECT * FROM bitnexus.entry_details AS entry
    WHERE entry.account >= wanted
        AND (entry.account, entry.block_index, entry.position) < (wanted, before_index, before_position)
    ORDER BY entry.account DESC, entry.block_index DESC, entry.position DESC LIMIT page_size;

    -- Every account has an opening entry, which has no cursor, so a valid page is never empty.
    IF NOT FOUND AND after IS NULL THEN
        RAISE no_data_found USING MESSAGE = format(
            'the copy has no account %L. If the account is new, call bitnexus.wait_for_block first', account);
    ELSIF NOT FOUND THEN
        RAISE invalid_parameter_value USING MESSAGE = format(
            'the cursor %L does not belong to the account %L', after, account);
    END IF;
END
$$;
COMMENT ON FUNCTION bitnexus.entries_page(text, integer, text) IS
    'The entries of an account, newest first. To continue, pass `next` of the last row as `after`, until it is NULL';

-- A role that may not read `checkpoint` must also be able to wait for a customer's payment.
ALTER FUNCTION bitnexus.wait_for_block SECURITY DEFINER;

-- The new objects get the owner of the history, even if a superuser runs this file.
DO $$
DECLARE
    owner CONSTANT regrole := (SELECT relowner FROM pg_class WHERE oid = 'bitnexus.entries'::regclass);
BEGIN
    EXECUTE format('ALTER VIEW bitnexus.entry_details OWNER TO %s', owner);
    EXECUTE format('ALTER FUNCTION bitnexus.entries_page OWNER TO %s', owner);
END
$$;
