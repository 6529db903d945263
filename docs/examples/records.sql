-- Queries for plain records in the PostgreSQL copy. bitnexus.transactions holds only accepted records,
-- including conditional and signed records. bitnexus.decisions has the signers, and joins
-- USING (block_index, position).

-- Latest records of a user
SELECT block_index, position, kind, payload FROM bitnexus.transactions
WHERE user_id = 'alice' ORDER BY block_index DESC, position DESC LIMIT 50;

-- Record by id
SELECT block_index, position, user_id, kind, payload FROM bitnexus.transactions
WHERE id = '01980000-0000-7000-8000-000000000000';

-- Records of a user in a month
SELECT (SELECT sealed_at FROM bitnexus.blocks WHERE index = block_index), kind, payload
FROM bitnexus.transactions
WHERE user_id = 'alice'
  AND block_index >= (SELECT bitnexus.block_at('2026-01-01 00:00+00'))
  AND block_index < (SELECT bitnexus.block_at('2026-02-01 00:00+00'))
ORDER BY block_index, position;

-- Logins in a month
SELECT user_id, payload FROM bitnexus.transactions
WHERE kind = 'login'
  AND block_index >= (SELECT bitnexus.block_at('2026-01-01 00:00+00'))
  AND block_index < (SELECT bitnexus.block_at('2026-02-01 00:00+00'));

-- Blocks of one hour
SELECT index, sealed_at, transaction_count FROM bitnexus.blocks
WHERE index >= (SELECT bitnexus.block_at('2026-01-15 12:00+00'))
  AND index < (SELECT bitnexus.block_at('2026-01-15 13:00+00')) ORDER BY index;

-- Totals of a user
-- The rules are in docs/concepts/records.md. left_out counts the records without a valid amount.
-- This query reads the user's whole history.
SELECT kind, currency, sum(amount), count(amount) AS transactions, count(*) - count(amount) AS left_out
FROM bitnexus.transactions,
  LATERAL (SELECT payload->>'currency' AS currency) AS c,
  LATERAL (SELECT CASE
    WHEN jsonb_typeof(payload->'currency') NOT IN ('string', 'null') OR length(currency) > 64 THEN NULL
    WHEN (payload->'amount')::text ~ '^("[+-]?[0-9]{1,40}(\.[0-9]{1,40})?"|-?[0-9]+)$'
      THEN (payload->>'amount')::numeric
    WHEN (payload->'amount_cents')::text ~ '^-?[0-9]+$' THEN (payload->>'amount_cents')::numeric * CASE
      WHEN currency ~* '^(BIF|CLP|DJF|GNF|ISK|JPY|KMF|KRW|PYG|RWF|UGX|UYI|VND|VUV|XAF|XOF|XPF)$' THEN 1
      WHEN currency ~* '^(BHD|IQD|JOD|KWD|LYD|OMR|TND)$' THEN 0.001
      WHEN currency ~* '^(CLF|UYW)$' THEN 0.0001
      ELSE 0.01 END
    END AS amount) AS a
WHERE user_id = 'alice' GROUP BY kind, currency ORDER BY kind, currency;
