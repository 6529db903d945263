-- Turns off JIT compilation in new sessions of this database. The planner expects at least one row from
-- each partition, so a lookup in the view `transfers` exceeds `jit_above_cost` in an old ledger.
-- PostgreSQL then compiles hundreds of expressions for each execution, which takes seconds.

DO $$ BEGIN EXECUTE format('ALTER DATABASE %I SET jit = off', current_database()); END $$;
