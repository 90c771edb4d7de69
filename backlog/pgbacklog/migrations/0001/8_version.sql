-- fanfare_version marks the schema as Fanfare's. It is a view so that it survives
-- schema-only dumps and TRUNCATE.
--
-- oldest_binary is the minimum schema version of a compatible binary. "relations" and
-- "functions" list Fanfare's objects, so that repairs skip anything that is added to the
-- schema later. The schema was empty before this migration.
do $$
declare
  v_schema oid := quote_ident(current_schema())::regnamespace;
begin
  execute format('create view fanfare_version as select 1 as version, 1 as oldest_binary, %L::text[] as relations, %L::text[] as functions',
    array(select relname::text from pg_class where relnamespace = v_schema and relkind in ('r', 'v', 'S')) || 'fanfare_version'::text,
    array(select proname || '(' || replace(oidvectortypes(proargtypes), '"', '') || ')' from pg_proc where pronamespace = v_schema));
end $$;
