-- Keeps the access of a role that was granted all tables, because `pg_dump` reads each partition
-- directly. Such a role can read `blocks_0`, and gets every partition of each table that it can read.
-- A role that was granted only the parent tables gets no partition, so a REVOKE on them still suffices.

CREATE FUNCTION bitnexus.grant_partitions() RETURNS trigger
LANGUAGE plpgsql SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    missing record;
BEGIN
    FOR missing IN
        WITH readers AS (
            SELECT oid AS relation, grantee FROM pg_class, aclexplode(relacl)
            WHERE relnamespace = 'bitnexus'::regnamespace AND privilege_type = 'SELECT'
                AND grantor = relowner  -- another grantor could not revoke the owner's grant
        )
        SELECT child.oid::regclass AS child,
            CASE grantee WHEN 0 THEN 'PUBLIC' ELSE grantee::regrole::text END AS role
        FROM pg_inherits
        JOIN pg_class AS parent ON parent.oid = inhparent
        JOIN pg_class AS child ON child.oid = inhrelid
        JOIN readers ON relation = parent.oid
        WHERE (to_regclass('bitnexus.blocks_0')::oid, grantee) IN (TABLE readers)
            AND (child.oid, grantee) NOT IN (TABLE readers)
            AND NOT parent.relrowsecurity  -- a partition would bypass the parent's policies
    LOOP
        BEGIN
            EXECUTE format('GRANT SELECT ON %s TO %s', missing.child, missing.role);
        EXCEPTION WHEN OTHERS THEN  -- a refused GRANT must not stop the copy
            RAISE WARNING 'cannot grant SELECT on % to %: %', missing.child, missing.role, SQLERRM;
        END;
    END LOOP;
    RETURN NULL;
END
$$;
REVOKE ALL ON FUNCTION bitnexus.grant_partitions FROM PUBLIC;

-- Each of these rows is inserted after the new partitions, also by a node of an earlier release.
CREATE TRIGGER grant_partitions AFTER INSERT ON bitnexus.partitions
    EXECUTE FUNCTION bitnexus.grant_partitions();
CREATE TRIGGER grant_partitions AFTER INSERT ON bitnexus.schema_version
    EXECUTE FUNCTION bitnexus.grant_partitions();

-- Inserts no row, but fires the trigger for the existing partitions.
INSERT INTO bitnexus.partitions SELECT * FROM bitnexus.partitions WHERE false;

-- The function gets the owner of the history, even if a superuser runs this file.
DO $$ BEGIN
    EXECUTE format('ALTER FUNCTION bitnexus.grant_partitions OWNER TO %s',
        (SELECT relowner::regrole FROM pg_class WHERE oid = 'bitnexus.blocks'::regclass));
END $$;
