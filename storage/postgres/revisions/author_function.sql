-- Adds the function that reads the author of chain format 4. No view has the author, so a role can
-- read authors only if it can read `decisions.raw`.

-- `raw` is the MessagePack array [id, verdict, parts]. The function walks the parts from the start,
-- because a client can choose the last bytes of a decision without an author.
CREATE FUNCTION bitnexus.author(raw bytea) RETURNS text
LANGUAGE plpgsql IMMUTABLE STRICT PARALLEL SAFE SET search_path = pg_catalog, pg_temp AS $$
DECLARE
    bytes CONSTANT bytea := raw || '';  -- decompresses a long value only once
    at integer := 19;  -- after the id
    width integer;
    size integer;
    data integer;
BEGIN
    IF substring(bytes FOR 1) <> '\x93'::bytea THEN
        RETURN NULL;  -- a plain record
    END IF;
    at := at + CASE get_byte(bytes, at)  -- skips the verdict
        WHEN 217 THEN 2 + get_byte(bytes, at + 1) ELSE 1 + (get_byte(bytes, at) & 31) END;
    at := at + CASE get_byte(bytes, at) WHEN 220 THEN 3 ELSE 1 END;  -- skips the number of parts
    WHILE at < length(bytes) LOOP
        width := 1 << (get_byte(bytes, at) - 196);  -- bin 8, bin 16 or bin 32
        size := 0;
        FOR digit IN 1..width LOOP
            size := size * 256 + get_byte(bytes, at + digit);
        END LOOP;
        data := at + 1 + width + 16;  -- after the salt
        at := at + 1 + width + size;
    END LOOP;
    IF get_byte(bytes, data) < 160 THEN
        RETURN NULL;  -- The last part is an array, so it is the operation or a result.
    END IF;
    RETURN convert_from(
        substring(bytes FROM data + CASE get_byte(bytes, data) WHEN 217 THEN 3 ELSE 2 END), 'UTF8');
END
$$;
COMMENT ON FUNCTION bitnexus.author(bytea) IS
    'The name of the token that requested the decision in decisions.raw; NULL if it has no author';

-- The function gets the owner of the history, even if a superuser runs this file.
DO $$ BEGIN
    EXECUTE format('ALTER FUNCTION bitnexus.author(bytea) OWNER TO %s',
        (SELECT relowner::regrole FROM pg_class WHERE oid = 'bitnexus.entries'::regclass));
END $$;
