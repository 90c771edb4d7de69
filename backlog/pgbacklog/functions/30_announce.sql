-- Announcements tell replicas that a frame was published, or that a stream was closed or
-- sealed. An entry is one announcement encoded as a line, whose first letter identifies its
-- kind. An envelope is a signed NOTIFY payload that holds entries.

-- Returns the number of envelopes that this transaction has sent.
create or replace function _envelope_count() returns bigint language sql volatile as $$
  select coalesce(nullif(current_setting('fanfare.envelopes', true), ''), '0')::bigint
$$;

-- Reports whether the server allows prepared transactions. The setting cannot change while a session
-- lasts, so the function is immutable, and the planner removes the branches that depend on it.
create or replace function _may_prepare() returns boolean language sql immutable as $$
  select current_setting('max_prepared_transactions') <> '0'
$$;

create or replace function _has_unannounced_revocations() returns boolean
language plpgsql volatile set enable_seqscan = off set enable_bitmapscan = off as $$
begin
  return exists (select from pending_revocations where unannounced);
end $$;

-- Returns 'on' if an envelope can precede the announcement of a revocation that commits with it or
-- before it, and otherwise null or ''. An application can call revoke after it has published, and a
-- prepared transaction announces nothing. The planner inlines this function.
create or replace function _may_hide_revocation() returns text language sql volatile as $$
  select case when _may_prepare() and current_setting('fanfare.application', true) is distinct from 'on'
              then case when _has_unannounced_revocations() then 'on' end
              else current_setting('fanfare.application', true) end
$$;

-- Sends entries in one envelope. The envelope's index within the transaction lets listeners
-- detect replay attacks and stops PostgreSQL from deduplicating equal payloads. The nested
-- sha256 calls compute an HMAC. See listener.Envelope for the format.
create or replace function _send_envelope(c announcement_config, p_origin bigint, p_entries text) returns void
language plpgsql volatile as $$
declare
  v_index   pg_catalog.text := set_config('fanfare.envelopes', (_envelope_count() + 1)::text, true);
  v_body    pg_catalog.text := concat_ws(E'\t', p_origin, pg_backend_pid(), pg_current_xact_id(), v_index,
                                         _may_hide_revocation()) || E'\n' || p_entries;
  v_ignored pg_catalog.text; -- assigning a result is cheaper than PERFORM
begin
  v_ignored := pg_notify(_notify_channel(c),
    c.prefix || encode(sha256(c.outer_pad || sha256(c.inner_prefix || convert_to(v_body, 'UTF8'))), 'hex') || E'\t'
      || v_body);
end $$;

-- Packs entries into envelopes and sends them in order. Oversized entries are split.
-- Returns the number of envelopes.
create or replace function _announce(p_entries text[], p_origin bigint) returns int
language plpgsql volatile set trace_notify = off set debug_print_plan = off as $$
declare
  c_max_bytes constant int := 7830; -- NOTIFY's 7,999 bytes, minus the longest envelope header
  v_config    pg_catalog.record; -- r is the row of announcement_config
  v_pending   pg_catalog.text[];
  v_bytes     int := 0; -- the size of the pending entries and their separators
  v_sent      int := 0;
  v_ignored   pg_catalog.text;
begin
  if p_entries is null then return 0; end if;
  -- The table has one row. The WHERE clause allows an index scan, so the same cached plan works
  -- whether or not the calling function has turned enable_seqscan off.
  select c as r into v_config from announcement_config c where only_row;
  if not found then perform _raise_needs_repair(); end if;
  for i in 1 .. cardinality(p_entries) loop
    v_pending := v_pending || p_entries[i];
    v_bytes := v_bytes + octet_length(p_entries[i]) + 1;
    continue when v_bytes + octet_length(p_entries[i + 1]) < c_max_bytes; -- there is a next entry, and it fits
    if v_bytes > c_max_bytes then -- entry i is the only pending entry, and is too large for one envelope
      v_sent := v_sent + _announce_parts(p_entries[i], p_origin, _envelope_count() + 1);
    else
      v_ignored := _send_envelope(v_config.r, p_origin, array_to_string(v_pending, E'\n'));
      v_sent := v_sent + 1;
    end if;
    v_pending := null;
    v_bytes := 0;
  end loop;
  return v_sent;
end $$;

-- Sends an oversized entry in parts, one per envelope, starting at envelope p_index.
-- Parts have at most 7,500 bytes and end on a character boundary, because a NOTIFY
-- payload must be valid text. Returns the number of parts.
create or replace function _announce_parts(p_entry text, p_origin bigint, p_index bigint) returns int
language plpgsql volatile as $$
declare
  -- bytea can be sliced in constant time, unlike UTF-8 text.
  v_entry   pg_catalog.bytea := convert_to(p_entry, 'UTF8');
  v_length  int := octet_length(v_entry);
  v_from    int := 0;
  v_to      int;
  v_parts   pg_catalog.text[] := '{}';
begin
  while v_from < v_length loop
    v_to := least(v_from + 7500, v_length);
    while v_to < v_length and get_byte(v_entry, v_to) & 192 = 128 loop -- UTF-8 continuation byte
      v_to := v_to - 1;
    end loop;
    v_parts := v_parts || convert_from(substr(v_entry, v_from + 1, v_to - v_from), 'UTF8');
    v_from := v_to;
  end loop;
  for i in 1 .. cardinality(v_parts) loop
    perform _announce(array[E'S\t' || p_index || E'\t' || i || E'\t' || cardinality(v_parts) || E'\t' || v_parts[i]],
                      p_origin);
  end loop;
  return cardinality(v_parts);
end $$;

-- Returns the entry for a durable frame, or null if the frame is too large. In that case the
-- caller uses _pointer instead. The 7,600-byte limit leaves room in the envelope for the numeric
-- fields and separators, and 4 / 3 accounts for base64. p_micros is the frame's creation time in
-- Unix microseconds. The planner inlines this function.
create or replace function _entry(p_channel text, p_scope text, p_epoch bigint, p_sequence bigint, p_micros bigint,
  p_content_type text, p_event_type text, p_headers text, p_payload bytea,
  p_inline_bytes int) returns text language sql stable as $$
  select case
    when octet_length(p_payload) <= p_inline_bytes
     and octet_length(p_payload) * 4 / 3 + octet_length(p_channel) + octet_length(p_scope)
       + octet_length(p_content_type)
       + octet_length(p_event_type) + coalesce(octet_length(p_headers), 0) <= 7600
    then concat_ws(E'\t', 'D', p_channel, p_scope, p_epoch, p_sequence, p_micros, p_content_type, p_event_type,
                   coalesce(p_headers, ''), replace(encode(p_payload, 'base64'), E'\n', '')) end
$$;

-- Returns a time in Unix microseconds.
create or replace function _micros(p_time timestamptz) returns bigint language sql stable as $$
  select (extract(epoch from p_time) * 1000000)::bigint
$$;

-- Returns a new frame's row ID. Deriving it from the primary key is cheaper than
-- gen_random_uuid(), and lets _pointer compute the ID without reading the row.
create or replace function _frame_id(p_stream bigint, p_sequence bigint) returns uuid language sql immutable as $$
  select encode(int8send(p_stream) || int8send(p_sequence), 'hex')::uuid
$$;

-- Returns an entry that only identifies a stored frame. Replicas read the frame's content from
-- the table.
create or replace function _pointer(p_channel text, p_scope text, p_epoch bigint, p_stream bigint,
  p_sequence bigint) returns text
language sql stable as $$
  select concat_ws(E'\t', 'P', p_channel, p_scope, p_epoch, p_sequence, _frame_id(p_stream, p_sequence))
$$;

-- Returns the entry for an ephemeral frame. It always includes the payload, which is
-- stored nowhere else. p_epoch is the stream epoch; p_sequence and p_head_origin
-- identify the stream's newest durable frame. The planner inlines this function.
create or replace function _ephemeral_entry(p_channel text, p_scope text, p_epoch bigint, p_sequence bigint,
  p_head_origin bigint, p_micros bigint, p_content_type text, p_event_type text, p_headers text,
  p_payload bytea) returns text
language sql stable as $$
  select concat_ws(E'\t', 'E', p_channel, p_scope, p_epoch, p_sequence, p_head_origin, p_micros, p_content_type,
                   p_event_type, coalesce(p_headers, ''), replace(encode(p_payload, 'base64'), E'\n', ''))
$$;

-- Returns the entry that announces a stream's seal.
create or replace function _seal_entry(s streams) returns text language sql stable as $$
  select concat_ws(E'\t', 'L', s.channel, s.scope, s.epoch, s.head, s.head_origin)
$$;
