-- Version 5 stores chain format 5. It is installed when the copy reaches that format switch, because
-- release 0.13 rejects it. The new column has a constant default, so no row is rewritten.

ALTER TABLE bitnexus.decisions ADD COLUMN forced boolean NOT NULL DEFAULT false;
CREATE INDEX decisions_forced ON bitnexus.decisions (block_index, position) WHERE forced;
COMMENT ON COLUMN bitnexus.decisions.forced IS 'Whether the request had force, even if it was declined';
COMMENT ON INDEX bitnexus.decisions_forced IS 'The forced operations in chain order';

-- Both views only gain the last column. 0004_payments.sql explains this query.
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
    own.requested, own.group_position, own.group_size, own.forced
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

CREATE OR REPLACE VIEW bitnexus.declines AS
SELECT id, block_index, position, operation, scope, reason, account, available, postings, original,
    memo, reference, signers, requested, group_position, group_size, forced
FROM bitnexus.decisions WHERE reason IS NOT NULL;

INSERT INTO bitnexus.schema_version (version) VALUES (5);
