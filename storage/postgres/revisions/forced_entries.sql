-- Adds `forced` to the rows of `entries_page`. page_function.sql cannot select that column, because it
-- also runs on schema versions that lack it.
DO $$ BEGIN
    EXECUTE format(
        'CREATE OR REPLACE VIEW bitnexus.entry_details AS SELECT *, ('
        ' SELECT forced FROM bitnexus.decisions'
        ' WHERE block_index = details.block_index AND position = details.position LIMIT 1'
        ') AS forced FROM (%s) AS details',
        rtrim(pg_get_viewdef('bitnexus.entry_details'), ';'));
END $$;
