-- The minimum privileges for writing checkpoints. Run this as the owner of the tables. The role can
-- insert rows and update the progress row, but cannot change or delete other rows or create tables.
-- `bitnexus.make_partitions` creates partitions with the owner's privileges. From schema version 3,
-- the role can also read and insert decisions and entries, and read the views.

REVOKE ALL ON ALL TABLES IN SCHEMA bitnexus FROM {role};
GRANT USAGE ON SCHEMA bitnexus TO {role};
GRANT SELECT ON bitnexus.schema_version TO {role};
GRANT SELECT, INSERT ON bitnexus.blocks, bitnexus.transactions TO {role};
GRANT SELECT, INSERT (cluster_id, index, hash), UPDATE (index, hash, updated_at)
    ON bitnexus.checkpoint TO {role};
GRANT EXECUTE ON FUNCTION bitnexus.make_partitions(bigint) TO {role};
