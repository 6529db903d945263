-- Version 4 stores chain format 3. It is installed when the copy reaches that format switch, because
-- release 0.3 rejects it. Every new column is NULL for an operation that format 2 can hold, so no row
-- is rewritten.

ALTER TABLE bitnexus.decisions
    ADD COLUMN amounts            jsonb,
    ADD COLUMN requested          jsonb,
    ADD COLUMN original_status    text COLLATE "C",
    ADD COLUMN original_remaining jsonb,
    ADD COLUMN group_position     integer,
    ADD COLUMN group_size         integer,
    ADD COLUMN through            date;
CREATE INDEX decisions_follow_ups ON bitnexus.decisions (original, block_index, position)
    WHERE original IS NOT NULL AND reason IS NULL;
CREATE INDEX decisions_locks ON bitnexus.decisions (block_index, position)
    WHERE operation = 'lock_period';
COMMENT ON COLUMN bitnexus.decisions.operation IS
    'open, update, lock_period, transfer, increase, capture, void, expire, reverse, condition or record';
COMMENT ON COLUMN bitnexus.decisions.original IS 'The transfer that a follow-up changes';
COMMENT ON COLUMN bitnexus.decisions.deadline_us IS
    'The deadline of a hold that this decision leaves open: microseconds since 1970 in UTC';
COMMENT ON COLUMN bitnexus.decisions.metadata IS
    'The metadata of a transfer or an account, or the payload of a record';
COMMENT ON COLUMN bitnexus.decisions.amounts IS
    'The net postings that a partial follow-up or a transfer from sources moved, reserved or released';
COMMENT ON COLUMN bitnexus.decisions.requested IS
    'The request of a transfer from sources or up to a bound; postings has the amounts that moved';
COMMENT ON COLUMN bitnexus.decisions.original_status IS
    'The status of the original afterwards; NULL if its only follow-up has ended it as in format 2';
COMMENT ON COLUMN bitnexus.decisions.original_remaining IS
    'What remains of the original afterwards; NULL if nothing remains';
COMMENT ON COLUMN bitnexus.decisions.group_position IS
    'The zero-based position in an atomic group, whose members are adjacent in one block';
COMMENT ON COLUMN bitnexus.decisions.group_size IS 'The number of members of that group';
COMMENT ON COLUMN bitnexus.decisions.through IS
    'The last booking date of a period lock; NULL if it lifts the lock';
COMMENT ON INDEX bitnexus.decisions_follow_ups IS 'The accepted follow-ups of a transfer, in order';
COMMENT ON INDEX bitnexus.decisions_locks IS 'The period locks in chain order';

ALTER TABLE bitnexus.entries
    ADD COLUMN ceiling     numeric,
    ADD COLUMN frozen      text COLLATE "C",
    ADD COLUMN metadata_id uuid;
COMMENT ON COLUMN bitnexus.entries.ceiling IS
    'The highest balance that a credit may leave; NULL for no limit';
COMMENT ON COLUMN bitnexus.entries.frozen IS 'debits, all or NULL';
COMMENT ON COLUMN bitnexus.entries.metadata_id IS 'The decision that has the metadata of the account';

CREATE OR REPLACE VIEW bitnexus.accounts AS
SELECT opening.account, opening.currency, opening.decimals, newest.floor, newest.closed,
    newest.version, newest.balance, newest.held, newest.balance - newest.held AS available,
    newest.keys, newest.threshold,
    opening.block_index AS opened_index, newest.block_index AS changed_index,
    newest.ceiling, newest.frozen,
    (SELECT metadata FROM bitnexus.decisions WHERE id = newest.metadata_id) AS metadata
FROM bitnexus.entries AS opening, LATERAL (
    SELECT * FROM bitnexus.entries WHERE account = opening.account
    ORDER BY block_index DESC, position DESC LIMIT 1
) AS newest
WHERE opening.version = 1;

-- The newest accepted follow-up has the current state. Each column has a subquery of its own, so that
-- a query pays only for the columns that it uses. revisions/inherited_references.sql explains the join
-- with `source`.
CREATE OR REPLACE VIEW bitnexus.transfers AS
SELECT own.id, own.block_index, own.position, own.operation,
    coalesce((
        SELECT coalesce(original_status, CASE operation
            WHEN 'capture' THEN 'captured' WHEN 'reverse' THEN 'reversed' ELSE status END)
        FROM bitnexus.decisions WHERE original = own.id AND reason IS NULL
        ORDER BY block_index DESC, position DESC LIMIT 1
    ), own.status) AS status,
    CASE WHEN jsonb_array_length(own.postings) = 2
        THEN abs((own.postings -> 0 ->> 'amount')::numeric) END AS amount,
    CASE WHEN jsonb_array_length(own.postings) = 2
        THEN own.postings -> 0 ->> 'currency' END AS currency,
    own.postings, own.date,
    CASE WHEN own.memo IS NOT NULL OR own.original IS NULL OR own.reason IS NOT NULL THEN own.memo
    ELSE (
        SELECT coalesce(parent.memo, (SELECT memo FROM bitnexus.decisions WHERE id = parent.original))
        FROM bitnexus.decisions AS parent WHERE parent.id = own.original
    ) END AS memo,
    source.reference, own.metadata, own.original,
    CASE WHEN own.status = 'held' THEN (timestamp '1970-01-01' + coalesce((
        SELECT deadline_us FROM bitnexus.decisions
        WHERE original = own.id AND reason IS NULL AND deadline_us IS NOT NULL
        ORDER BY block_index DESC, position DESC LIMIT 1
    ), own.deadline_us) * interval '1 microsecond') AT TIME ZONE 'UTC' END AS deadline,
    own.reason, own.signers,
    coalesce((
        SELECT coalesce(original_remaining, '[]')
        FROM bitnexus.decisions WHERE original = own.id AND reason IS NULL
        ORDER BY block_index DESC, position DESC LIMIT 1
    ), (
        SELECT jsonb_agg(jsonb_build_object(
            'account', account, 'amount', trim_scale(net)::text, 'currency', currency) ORDER BY first)
        FROM (
            SELECT line ->> 'account' AS account, line ->> 'currency' AS currency,
                sum((line ->> 'amount')::numeric) AS net, min(number) AS first
            FROM jsonb_array_elements(own.postings) WITH ORDINALITY AS lines (line, number)
            GROUP BY 1, 2
        ) AS netted
        WHERE net <> 0 AND own.reason IS NULL AND own.operation IN ('transfer', 'capture')
    ), '[]') AS remaining,
    (
        SELECT CASE WHEN original_remaining IS NULL THEN id END
        FROM bitnexus.decisions WHERE original = own.id AND reason IS NULL
        ORDER BY block_index DESC, position DESC LIMIT 1
    ) AS ended_by,
    own.requested, own.group_position, own.group_size
FROM bitnexus.decisions AS own JOIN bitnexus.decisions AS source
    ON (source.id = own.id
        AND (own.reference IS NOT NULL OR own.original IS NULL OR own.reason IS NOT NULL))
    OR (source.id = own.original AND own.reference IS NULL AND own.reason IS NULL
        AND (source.reference IS NOT NULL OR source.original IS NULL))
    OR (source.id = CASE WHEN own.operation = 'reverse' AND own.reference IS NULL AND own.reason IS NULL
            THEN (SELECT original FROM bitnexus.decisions WHERE id = own.original AND reference IS NULL)
        END
        AND own.original = ANY (ARRAY(
            SELECT id FROM bitnexus.decisions WHERE original = source.id AND reason IS NULL
        )))
WHERE own.status IS NOT NULL;
COMMENT ON COLUMN bitnexus.transfers.memo IS
    'The memo. An accepted follow-up without a memo has the memo of its original';
COMMENT ON COLUMN bitnexus.transfers.reference IS
    'The reference. An accepted follow-up without a reference has that of its original (revision 1)';
COMMENT ON COLUMN bitnexus.transfers.remaining IS
    'Per account, what a hold still reserves, or what has not been reversed';
COMMENT ON COLUMN bitnexus.transfers.ended_by IS 'The follow-up that left no remainder';

CREATE OR REPLACE VIEW bitnexus.declines AS
SELECT id, block_index, position, operation, scope, reason, account, available, postings, original,
    memo, reference, signers, requested, group_position, group_size
FROM bitnexus.decisions WHERE reason IS NOT NULL;

CREATE VIEW bitnexus.period_locks AS
SELECT id, block_index, position, through, signers
FROM bitnexus.decisions WHERE operation = 'lock_period' AND reason IS NULL;
COMMENT ON VIEW bitnexus.period_locks IS 'Every accepted period lock; the last one is in force';

INSERT INTO bitnexus.schema_version (version) VALUES (4);
