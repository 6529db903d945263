-- Version 3 stores chain format 2. It is installed when the copy reaches the format switch, because
-- release 0.2 rejects it. Rows are only inserted, so everything that changes over time, such as a
-- balance or the status of a hold, is a view.

CREATE TABLE bitnexus.decisions (
    id          uuid    NOT NULL,
    block_index bigint  NOT NULL,
    position    integer NOT NULL,
    operation   text    NOT NULL COLLATE "C",
    scope       text    NOT NULL COLLATE "C",
    status      text    COLLATE "C",
    reason      text    COLLATE "C",
    account     text    COLLATE "C",
    available   numeric,
    signers     text[]  COLLATE "C",
    original    uuid,
    deadline_us bigint,
    date        date,
    memo        text,
    reference   text    COLLATE "C",
    postings    jsonb,
    metadata    jsonb,
    raw         bytea   NOT NULL,
    CONSTRAINT decisions_pkey PRIMARY KEY (block_index, position)
) PARTITION BY RANGE (block_index);
CREATE INDEX decisions_id ON bitnexus.decisions (id);
CREATE INDEX decisions_original ON bitnexus.decisions (original) WHERE original IS NOT NULL;
CREATE INDEX decisions_reference ON bitnexus.decisions (reference) WHERE reference IS NOT NULL;
CREATE INDEX decisions_signers ON bitnexus.decisions USING gin (signers) WHERE signers IS NOT NULL;
CREATE INDEX decisions_declined
    ON bitnexus.decisions (block_index, position) WHERE reason IS NOT NULL;
COMMENT ON TABLE bitnexus.decisions IS
    'Every account operation and conditional or signed record, accepted or declined';
COMMENT ON COLUMN bitnexus.decisions.id IS 'The id, unique over the whole chain';
COMMENT ON COLUMN bitnexus.decisions.block_index IS 'The index of the block that contains it';
COMMENT ON COLUMN bitnexus.decisions.position IS 'Its zero-based position in the block';
COMMENT ON COLUMN bitnexus.decisions.operation IS
    'open, update, transfer, capture, void, expire, reverse, condition or record';
COMMENT ON COLUMN bitnexus.decisions.scope IS
    'The account, the first debited account, the id of the original, or the user of a record';
COMMENT ON COLUMN bitnexus.decisions.status IS
    'The status of a transfer when it was recorded; NULL for other operations';
COMMENT ON COLUMN bitnexus.decisions.reason IS 'The reason for a decline; NULL if accepted';
COMMENT ON COLUMN bitnexus.decisions.account IS 'The account that caused a decline';
COMMENT ON COLUMN bitnexus.decisions.available IS 'Its available amount, for insufficient_funds';
COMMENT ON COLUMN bitnexus.decisions.signers IS
    'The public keys that signed the request, in hex and sorted; NULL if it is unsigned';
COMMENT ON COLUMN bitnexus.decisions.original IS
    'The transfer that is captured, voided, expired or reversed';
COMMENT ON COLUMN bitnexus.decisions.deadline_us IS
    'The deadline of a hold: microseconds since 1970 in UTC';
COMMENT ON COLUMN bitnexus.decisions.date IS 'The booking date of a transfer';
COMMENT ON COLUMN bitnexus.decisions.memo IS 'The memo of a transfer';
COMMENT ON COLUMN bitnexus.decisions.reference IS 'The reference of a transfer; not unique';
COMMENT ON COLUMN bitnexus.decisions.postings IS
    'The postings of a transfer: objects with account, amount and currency';
COMMENT ON COLUMN bitnexus.decisions.metadata IS
    'The metadata of a transfer, or the payload of a record';
COMMENT ON COLUMN bitnexus.decisions.raw IS
    'The bytes in the block, with their salts; the other columns and the entries derive from them';
COMMENT ON INDEX bitnexus.decisions_id IS 'One decision by its id';
COMMENT ON INDEX bitnexus.decisions_original IS 'The decisions that end or reverse a transfer';
COMMENT ON INDEX bitnexus.decisions_reference IS 'Transfers by reference';
COMMENT ON INDEX bitnexus.decisions_signers IS 'The requests that one key signed';
COMMENT ON INDEX bitnexus.decisions_declined IS 'The declines in chain order';

CREATE TABLE bitnexus.entries (
    id          uuid    NOT NULL,
    block_index bigint  NOT NULL,
    position    integer NOT NULL,
    account     text    NOT NULL COLLATE "C",
    version     bigint  NOT NULL,
    currency    text    NOT NULL COLLATE "C",
    decimals    integer NOT NULL,
    amount      numeric NOT NULL,
    balance     numeric NOT NULL,
    held        numeric NOT NULL,
    floor       numeric,
    closed      boolean NOT NULL,
    keys        text[]  COLLATE "C",
    threshold   integer,
    date        date    NOT NULL,
    CONSTRAINT entries_pkey PRIMARY KEY (block_index, position, account)
) PARTITION BY RANGE (block_index);
CREATE INDEX entries_history ON bitnexus.entries (account, block_index, position);
CREATE INDEX entries_openings ON bitnexus.entries (account) WHERE version = 1;
COMMENT ON TABLE bitnexus.entries IS 'Every version of every account';
COMMENT ON COLUMN bitnexus.entries.id IS 'The id of the transfer or other decision that caused it';
COMMENT ON COLUMN bitnexus.entries.block_index IS 'The block of that decision';
COMMENT ON COLUMN bitnexus.entries.position IS 'The position of that decision in its block';
COMMENT ON COLUMN bitnexus.entries.account IS 'The name of the account';
COMMENT ON COLUMN bitnexus.entries.version IS 'The version of the account; 1 is the opening';
COMMENT ON COLUMN bitnexus.entries.currency IS 'The currency of the account';
COMMENT ON COLUMN bitnexus.entries.decimals IS 'The number of decimals of its amounts';
COMMENT ON COLUMN bitnexus.entries.amount IS 'The change of the balance; negative for a debit';
COMMENT ON COLUMN bitnexus.entries.balance IS 'The resulting balance';
COMMENT ON COLUMN bitnexus.entries.held IS 'The resulting amount that holds reserve';
COMMENT ON COLUMN bitnexus.entries.floor IS 'The lowest available amount; NULL for no limit';
COMMENT ON COLUMN bitnexus.entries.closed IS 'Whether the account is closed';
COMMENT ON COLUMN bitnexus.entries.keys IS
    'The public keys that may sign a debit, in hex and sorted; NULL if no signature is required';
COMMENT ON COLUMN bitnexus.entries.threshold IS 'The number of those keys that must sign';
COMMENT ON COLUMN bitnexus.entries.date IS 'The booking date; by default the UTC date of the block';
COMMENT ON INDEX bitnexus.entries_history IS 'The entries of one account in chain order';
COMMENT ON INDEX bitnexus.entries_openings IS 'The list of accounts';

CREATE VIEW bitnexus.accounts AS
SELECT opening.account, opening.currency, opening.decimals, newest.floor, newest.closed,
    newest.version, newest.balance, newest.held, newest.balance - newest.held AS available,
    newest.keys, newest.threshold,
    opening.block_index AS opened_index, newest.block_index AS changed_index
FROM bitnexus.entries AS opening, LATERAL (
    SELECT * FROM bitnexus.entries WHERE account = opening.account
    ORDER BY block_index DESC, position DESC LIMIT 1
) AS newest
WHERE opening.version = 1;
COMMENT ON VIEW bitnexus.accounts IS 'The current state of each account';

CREATE VIEW bitnexus.balances AS
SELECT account, currency, balance, held, available FROM bitnexus.accounts;
COMMENT ON VIEW bitnexus.balances IS 'The current amounts of each account';

CREATE VIEW bitnexus.transfers AS
SELECT id, block_index, position, operation,
    coalesce((
        SELECT CASE later.operation
            WHEN 'capture' THEN 'captured' WHEN 'reverse' THEN 'reversed' ELSE later.status END
        FROM bitnexus.decisions AS later WHERE later.original = own.id AND later.reason IS NULL
    ), status) AS status,
    CASE WHEN jsonb_array_length(postings) = 2
        THEN abs((postings -> 0 ->> 'amount')::numeric) END AS amount,
    CASE WHEN jsonb_array_length(postings) = 2 THEN postings -> 0 ->> 'currency' END AS currency,
    postings, date, memo, reference, metadata, original,
    (timestamp '1970-01-01' + deadline_us * interval '1 microsecond') AT TIME ZONE 'UTC' AS deadline,
    reason, signers
FROM bitnexus.decisions AS own WHERE status IS NOT NULL;
COMMENT ON VIEW bitnexus.transfers IS
    'Every transfer with its current status; amount and currency are set if it has two postings';

CREATE VIEW bitnexus.declines AS
SELECT id, block_index, position, operation, scope, reason, account, available, postings, original,
    memo, reference, signers
FROM bitnexus.decisions WHERE reason IS NOT NULL;
COMMENT ON VIEW bitnexus.declines IS 'Every declined operation, with the reason';

CREATE FUNCTION bitnexus.attach_partition(parent text, first bigint, ending bigint) RETURNS void
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    child CONSTANT text := parent || '_' || first;
BEGIN
    -- Create and then attach, because CREATE ... PARTITION OF would wait for every reader.
    EXECUTE format('CREATE TABLE bitnexus.%I (LIKE bitnexus.%I INCLUDING ALL)', child, parent);
    EXECUTE format(
        'ALTER TABLE bitnexus.%I ATTACH PARTITION bitnexus.%I FOR VALUES FROM (%s) TO (%s)',
        parent, child, CASE first WHEN 0 THEN 'MINVALUE' ELSE first::text END, ending);
    EXECUTE format('COMMENT ON TABLE bitnexus.%I IS %L', child,
        format('The %s of blocks %s to %s', parent, first, ending - 1));
END
$$;
COMMENT ON FUNCTION bitnexus.attach_partition(text, bigint, bigint) IS
    'Adds the partition of one table for the blocks from first (inclusive) to ending (exclusive)';
REVOKE ALL ON FUNCTION bitnexus.attach_partition(text, bigint, bigint) FROM PUBLIC;

CREATE OR REPLACE FUNCTION bitnexus.add_partition(first bigint, ending bigint) RETURNS void
LANGUAGE sql SET search_path = pg_catalog, pg_temp AS $$
    SELECT bitnexus.attach_partition(parent, first, ending)
    FROM unnest(ARRAY['blocks', 'transactions', 'decisions', 'entries']) AS parent;
    INSERT INTO bitnexus.partitions (first_index, end_index) VALUES (first, ending);
$$;

SELECT bitnexus.attach_partition(parent, first_index, end_index)
FROM bitnexus.partitions, unnest(ARRAY['decisions', 'entries']) AS parent;

-- A role that may insert transactions may also insert into the new tables.
DO $$
DECLARE
    role text;
BEGIN
    FOR role IN
        SELECT CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END
        FROM pg_class, aclexplode(relacl)
        WHERE oid = 'bitnexus.transactions'::regclass AND privilege_type = 'INSERT'
    LOOP
        EXECUTE format('GRANT INSERT ON bitnexus.decisions, bitnexus.entries TO %s', role);
    END LOOP;
END
$$;

INSERT INTO bitnexus.schema_version (version) VALUES (3);
