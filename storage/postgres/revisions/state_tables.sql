-- Adds the current state of each account and open hold, so that reading it does not search the history.
-- Triggers maintain both tables with the owner's privileges, in the transaction that copies the blocks.
-- An append-only role and a node of release 0.4 therefore keep them current.

CREATE VIEW bitnexus.expected_account_states AS
SELECT opening.account, opening.block_index AS opened_index, opening.currency, opening.decimals, newest.*
FROM bitnexus.entries AS opening, LATERAL (
    SELECT block_index, position, version, balance, held, floor, closed, keys, threshold, ceiling, frozen,
        metadata_id
    FROM bitnexus.entries WHERE account = opening.account
    ORDER BY block_index DESC, position DESC LIMIT 1
) AS newest
WHERE opening.version = 1;
COMMENT ON VIEW bitnexus.expected_account_states IS 'Computes account_states from all entries';

-- A decision has a deadline exactly if it leaves a hold open.
CREATE VIEW bitnexus.expected_hold_states AS
SELECT coalesce(original, id) AS id, block_index, position, deadline_us,
    coalesce(original_remaining, postings) AS postings
FROM bitnexus.decisions AS own
WHERE deadline_us IS NOT NULL AND NOT EXISTS (
    SELECT FROM bitnexus.decisions
    WHERE original = coalesce(own.original, own.id) AND reason IS NULL
        AND (block_index, position) > (own.block_index, own.position)
);
COMMENT ON VIEW bitnexus.expected_hold_states IS 'Computes hold_states from all decisions';

-- The free space lets an update stay in its page, without a new index entry.
CREATE TABLE bitnexus.account_states (LIKE bitnexus.expected_account_states, PRIMARY KEY (account))
    WITH (fillfactor = 70);
COMMENT ON TABLE bitnexus.account_states IS 'The newest entry of each account; query the view accounts';

CREATE TABLE bitnexus.hold_states (LIKE bitnexus.expected_hold_states, PRIMARY KEY (id));
COMMENT ON TABLE bitnexus.hold_states IS 'The newest decision of each open hold; query the view open_holds';

CREATE VIEW bitnexus.open_holds AS
SELECT id, (timestamp '1970-01-01' + deadline_us * interval '1 microsecond') AT TIME ZONE 'UTC' AS deadline,
    netted.*
FROM bitnexus.hold_states, LATERAL (
    SELECT account COLLATE "C" AS account, trim_scale(sum(amount)) AS amount, currency COLLATE "C" AS currency
    FROM jsonb_to_recordset(postings) AS line (account text, amount numeric, currency text)
    GROUP BY line.account, line.currency HAVING sum(amount) <> 0
) AS netted;
COMMENT ON VIEW bitnexus.open_holds IS
    'What remains of each open hold, per account; a negative amount is reserved';

CREATE FUNCTION bitnexus.track_accounts() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
BEGIN
    INSERT INTO bitnexus.account_states
    SELECT DISTINCT ON (account) account, min(block_index) OVER (PARTITION BY account), currency, decimals,
        block_index, position, version, balance, held, floor, closed, keys, threshold, ceiling, frozen,
        metadata_id
    FROM added ORDER BY account, version DESC
    ON CONFLICT (account) DO UPDATE SET
        block_index = excluded.block_index, position = excluded.position, version = excluded.version,
        balance = excluded.balance, held = excluded.held, floor = excluded.floor, closed = excluded.closed,
        keys = excluded.keys, threshold = excluded.threshold, ceiling = excluded.ceiling,
        frozen = excluded.frozen, metadata_id = excluded.metadata_id;
    RETURN NULL;
END
$$;
CREATE TRIGGER track_accounts AFTER INSERT ON bitnexus.entries
    REFERENCING NEW TABLE AS added EXECUTE FUNCTION bitnexus.track_accounts();

CREATE FUNCTION bitnexus.track_holds() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp
SET enable_seqscan = off AS $$  -- the plan is cached, possibly while there are only a few holds
BEGIN
    DELETE FROM bitnexus.hold_states WHERE id = ANY (ARRAY(
        SELECT coalesce(original, id) FROM added
        WHERE reason IS NULL AND (original IS NOT NULL OR deadline_us IS NOT NULL)
    ));
    INSERT INTO bitnexus.hold_states
    SELECT * FROM (
        SELECT DISTINCT ON (1) coalesce(original, id), block_index, position, deadline_us,
            coalesce(original_remaining, postings)
        FROM added WHERE reason IS NULL AND (original IS NOT NULL OR deadline_us IS NOT NULL)
        ORDER BY 1, block_index DESC, position DESC
    ) AS newest
    WHERE deadline_us IS NOT NULL;
    RETURN NULL;
END
$$;
CREATE TRIGGER track_holds AFTER INSERT ON bitnexus.decisions
    REFERENCING NEW TABLE AS added EXECUTE FUNCTION bitnexus.track_holds();

CREATE FUNCTION bitnexus.rebuild_states() RETURNS void
LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    -- Pauses the copy. Under REPEATABLE READ, it fails if the snapshot lacks a copied block.
    SELECT FROM bitnexus.checkpoint FOR UPDATE;
    DELETE FROM bitnexus.account_states;
    INSERT INTO bitnexus.account_states TABLE bitnexus.expected_account_states;
    DELETE FROM bitnexus.hold_states;
    INSERT INTO bitnexus.hold_states TABLE bitnexus.expected_hold_states;
$$;
COMMENT ON FUNCTION bitnexus.rebuild_states() IS 'Refills account_states and hold_states from the history';
SELECT bitnexus.rebuild_states();

-- The new objects get the owner of the history, even if a superuser runs this file.
DO $$
DECLARE
    owner CONSTANT regrole := (SELECT relowner FROM pg_class WHERE oid = 'bitnexus.entries'::regclass);
    name text;
BEGIN
    FOREACH name IN ARRAY ARRAY['track_accounts', 'track_holds', 'rebuild_states'] LOOP
        EXECUTE format('REVOKE ALL ON FUNCTION bitnexus.%I FROM PUBLIC', name);
        EXECUTE format('ALTER FUNCTION bitnexus.%I OWNER TO %s', name, owner);
    END LOOP;
    FOREACH name IN ARRAY ARRAY[
        'account_states', 'expected_account_states', 'hold_states', 'expected_hold_states', 'open_holds'
    ] LOOP
        EXECUTE format('ALTER TABLE bitnexus.%I OWNER TO %s', name, owner);
    END LOOP;
END
$$;
