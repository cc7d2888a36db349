"""The PostgreSQL trigger functions that `Outbox.watch()` installs."""

# A SQL_ASCII database can contain text that is not valid UTF-8. Converting such text would fail the
# application's write, so its bytes are stored unchanged.
BODY = (
    "convert_to(change, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' "
    "ELSE 'UTF8' END)"
)
# Each change to a watched PostgreSQL table fires two triggers. This first one formats the row as
# JSON and passes it to the second in the setting `mpqueue.change`.
# - It runs with the writer's privileges, because to_json() can run user-defined casts.
# - Its SET clauses keep the writer's settings from rounding or reformatting values. lc_monetary
#   keeps the value that it had when watch() ran, because it sets the decimal places of `money`.
# - Earlier versions installed only this trigger, and passed it no argument. If there is no
#   argument, it therefore inserts the outbox row itself.
# - It omits virtual generated columns, which are always null in a trigger. Evaluating them could
#   fail the application's write.
# - To remove those columns, it splits the row with json_each(). That function rejects some escapes
#   that a json column accepts, such as \u0000. Each \u is therefore temporarily replaced with the
#   valid escape \u0001.
FORMAT_CHANGE = r"""() RETURNS trigger LANGUAGE plpgsql
SET extra_float_digits = 3 SET bytea_output = hex SET DateStyle = ISO
SET IntervalStyle = postgres SET lc_monetary FROM CURRENT AS $$
DECLARE change text; omitted text[];
  images json[] := CASE TG_OP WHEN 'DELETE' THEN ARRAY[to_json(OLD)]
    ELSE ARRAY[to_json(NEW), to_json(OLD)] END;
BEGIN
  IF TG_LEVEL = 'ROW' AND current_setting('server_version_num')::int >= 180000 THEN
    omitted := ARRAY(SELECT attname::text FROM pg_catalog.pg_attribute
      WHERE attrelid = TG_RELID AND attnum > 0 AND attgenerated = 'v');
  END IF;
  IF cardinality(omitted) > 0 THEN
    FOR i IN 1..2 LOOP
      SELECT replace(json_object_agg(key, value)::text, E'\\u0001', E'\\u') INTO change
        FROM json_each(replace(images[i]::text, E'\\u', E'\\u0001')::json)
        WHERE key != ALL (omitted);
      images[i] := change::json;
    END LOOP;
  END IF;
  change := CASE TG_OP WHEN 'UPDATE' THEN json_build_object(
      'op', 'update', 'table', TG_TABLE_NAME, 'row', images[1], 'old', images[2])
    ELSE json_build_object('op', lower(TG_OP), 'table', TG_TABLE_NAME, 'row', images[1]) END;
  IF TG_NARGS = 0 THEN
    INSERT INTO {outbox} (body) VALUES ({body});
    RETURN NULL;
  END IF;
  PERFORM pg_catalog.set_config('mpqueue.change', change, true);
  BEGIN
    PERFORM set_config('mpqueue.lastval', lastval()::text, true);
  EXCEPTION WHEN object_not_in_prerequisite_state OR insufficient_privilege THEN
    PERFORM set_config('mpqueue.lastval', '', true);
  END;
  RETURN NULL;
END $$"""
# The second trigger inserts the row with its owner's privileges. The insert changes lastval(),
# which the application may rely on, so the trigger restores the old value. lastval() cannot be set
# directly, but reports the value of the most recently advanced sequence. The trigger therefore
# advances a scratch sequence and sets it to the old value. The final setval() resets the scratch
# sequence, so that other sessions cannot read the value. That reset does not affect lastval().
ADD_CHANGE = """() RETURNS trigger LANGUAGE plpgsql
SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$
DECLARE change text := current_setting('mpqueue.change', true);
  previous bigint := nullif(current_setting('mpqueue.lastval', true), '');
BEGIN
  IF change != '' THEN
    INSERT INTO {outbox} (body) VALUES ({body});
    PERFORM set_config('mpqueue.change', '', true);
    PERFORM nextval('{scratch}'), setval('{scratch}', previous), setval('{scratch}', 0, false)
      WHERE previous IS NOT NULL;
  END IF;
  RETURN NULL;
END $$"""
