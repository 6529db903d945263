-- Makes each view refuse a role that row-level security restricts on the view's tables. A view runs
-- with its owner's privileges, so it would otherwise show that role all rows.
--
-- The file wraps the present query of each view, and runs again after a view was added or replaced.

-- The arguments are names, because a `regclass` would make the view depend on those tables.
CREATE OR REPLACE FUNCTION bitnexus.check_row_security(view_name name, sources name[]) RETURNS boolean
LANGUAGE plpgsql STABLE PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    source name;
BEGIN
    SELECT relname INTO source FROM pg_class
    WHERE relname = ANY (sources) AND relnamespace = 'bitnexus'::regnamespace AND relrowsecurity
        AND row_security_active(oid) AND (
            -- A policy can show a role all rows.
            SELECT bool_and(polpermissive) AND bool_or(pg_get_expr(polqual, polrelid) = 'true')
            FROM pg_policy WHERE polrelid = pg_class.oid AND polcmd IN ('r', '*') AND EXISTS (
                SELECT FROM unnest(polroles) AS role
                WHERE CASE role WHEN 0 THEN true ELSE pg_has_role(role, 'USAGE') END
            )
        ) IS NOT TRUE;
    IF source IS NULL THEN
        RETURN true;
    ELSIF EXISTS (
        SELECT FROM pg_class, pg_options_to_table(reloptions)
        WHERE relname = view_name AND relnamespace = 'bitnexus'::regnamespace
            AND CASE option_name WHEN 'security_invoker' THEN option_value::boolean END
    ) THEN
        RETURN true;  -- PostgreSQL applies the policies
    END IF;
    RAISE insufficient_privilege USING
        MESSAGE = format('the view bitnexus.%I would bypass the row-level security of bitnexus.%I for the role %I',
            view_name, source, current_user),
        HINT = 'Query the table, or set security_invoker on the view. If the role may see all rows, give it a policy with USING (true).';
END
$$;
COMMENT ON FUNCTION bitnexus.check_row_security(name, name[]) IS
    'Raises an error if a view would show the caller rows that a policy hides; the views call it';
GRANT EXECUTE ON FUNCTION bitnexus.check_row_security TO PUBLIC;

-- The subquery makes PostgreSQL call the function once per statement, before it reads any row.
DO $$
DECLARE
    guarded record;
BEGIN
    FOR guarded IN
        SELECT name, sources, rtrim(pg_get_viewdef(view_id), ';') AS query FROM (VALUES
            ('accounts', '{entries, decisions, account_states}'),  -- `balances` reads this view
            ('transfers', '{decisions}'),
            ('declines', '{decisions}'),
            ('period_locks', '{decisions}'),
            ('open_holds', '{decisions, hold_states}'),
            ('entry_details', '{blocks, decisions, entries}'),
            ('expected_account_states', '{entries}'),
            ('expected_hold_states', '{decisions}')
        ) AS views (name, sources), to_regclass('bitnexus.' || name) AS view_id
        WHERE strpos(pg_get_viewdef(view_id), 'check_row_security') = 0
    LOOP
        EXECUTE format(
            'CREATE OR REPLACE VIEW bitnexus.%1$I AS SELECT * FROM (%2$s) AS %1$I'
            ' WHERE (SELECT bitnexus.check_row_security(%1$L, %3$L))',
            guarded.name, guarded.query, guarded.sources);
    END LOOP;
    -- The function gets the owner of the history, even if a superuser runs this file.
    EXECUTE format('ALTER FUNCTION bitnexus.check_row_security OWNER TO %s',
        (SELECT relowner::regrole FROM pg_class WHERE oid = 'bitnexus.entries'::regclass));
END
$$;
