-- Double entry in SQL, the baseline for transfers. A transfer takes one round trip, is idempotent by
-- its id, checks a floor, records a decline, and writes entries with running balances.

CREATE TABLE accounts (
    id integer PRIMARY KEY,
    balance bigint NOT NULL DEFAULT 0,
    floor bigint NOT NULL,
    version bigint NOT NULL DEFAULT 0
) WITH (fillfactor = 70);  -- leaves space for updates that do not touch the index

CREATE TABLE transfers (
    id uuid PRIMARY KEY,
    source integer NOT NULL,
    target integer NOT NULL,
    amount bigint NOT NULL CHECK (amount > 0),
    is_posted boolean NOT NULL,
    recorded_at timestamptz NOT NULL DEFAULT now()
);

CREATE TABLE entries (
    account integer,
    version bigint,
    transfer uuid NOT NULL,
    amount bigint NOT NULL,
    balance bigint NOT NULL,
    PRIMARY KEY (account, version)
);

-- Returns true if the transfer is posted, and false if it is declined.
CREATE FUNCTION transfer(key uuid, debited integer, credited integer, cents bigint)
RETURNS boolean LANGUAGE plpgsql AS $$
DECLARE
    is_covered boolean;
BEGIN
    -- Locking in the order of the ids prevents deadlocks between single transfers.
    SELECT bool_and(id <> debited OR balance - cents >= floor) INTO is_covered
    FROM (SELECT * FROM accounts WHERE id IN (debited, credited) ORDER BY id FOR NO KEY UPDATE) locked;

    INSERT INTO transfers (id, source, target, amount, is_posted)
    VALUES (key, debited, credited, cents, is_covered) ON CONFLICT DO NOTHING;
    IF NOT FOUND THEN
        RETURN (SELECT is_posted FROM transfers WHERE id = key);
    END IF;

    IF is_covered THEN
        WITH changed AS (
            UPDATE accounts
            SET balance = balance + CASE id WHEN debited THEN -cents ELSE cents END,
                version = version + 1
            WHERE id IN (debited, credited)
            RETURNING id, version, key, CASE id WHEN debited THEN -cents ELSE cents END, balance
        )
        INSERT INTO entries SELECT * FROM changed;
    END IF;
    RETURN is_covered;
END $$;
