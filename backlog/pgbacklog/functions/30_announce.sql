-- Signed announcements, sent with NOTIFY.

-- Packs entries (announcements, encoded as one line each) into envelopes (signed NOTIFY
-- payloads), in order, and sends them with NOTIFY. Oversized entries are split. Each
-- envelope has an index within the transaction, which lets listeners detect replays and
-- stops PostgreSQL from deduplicating equal payloads. Returns the number of
-- notifications. See listener.Envelope for the format.
create or replace function _announce(p_entries text[], p_origin bigint) returns int
language plpgsql volatile as $$
declare
  v_channel text;
  v_prefix  text;
  v_inner   bytea;
  v_outer   bytea;
  v_index   bigint;
  v_header  text; -- header fields after the digest
  v_space   int;  -- bytes available for entries and their separators
  v_longest int;
  v_sent    int := 0;
  v_from    int := 1;
  v_ignored text;
begin
  if p_entries is null then return 0; end if;
  select a.notify_channel, a.prefix, a.inner_prefix, a.outer_pad, (select max(octet_length(e.entry)) + 1 from unnest(p_entries) e(entry))
    into v_channel, v_prefix, v_inner, v_outer, v_longest from announcement_config a
   where a.only_row; -- indexed, so that the cached plan suits callers with and without enable_seqscan
  if not found then perform _raise_needs_repair(); end if;
  v_index := coalesce(nullif(current_setting('fanfare.envelopes', true), ''), '0')::bigint;
  v_header := concat_ws(E'\t', p_origin, pg_backend_pid(), pg_current_xact_id(), '');
  -- The digest and its tab take 65 bytes.
  v_space := 7999 - 65 - octet_length(v_prefix) - octet_length(v_header) - length((v_index + cardinality(p_entries))::text);
  if v_longest > v_space then
    for i in 1 .. cardinality(p_entries) loop
      if octet_length(p_entries[i]) >= v_space then
        v_sent := v_sent + _announce(nullif(p_entries[v_from:i - 1], '{}'), p_origin);
        v_index := coalesce(nullif(current_setting('fanfare.envelopes', true), ''), '0')::bigint;
        v_sent := v_sent + _announce_parts(p_entries[i], p_origin, v_index + 1);
        v_from := i + 1;
      end if;
    end loop;
    return v_sent + _announce(nullif(p_entries[v_from:], '{}'), p_origin);
  end if;
  -- Entries are grouped by their starting offset. Reserving space for the longest entry
  -- guarantees that each group fits.
  v_space := v_space - v_longest + 1;
  select count(pg_notify(v_channel,
           v_prefix || encode(sha256(v_outer || sha256(v_inner || convert_to(n.body, 'UTF8'))), 'hex') || E'\t' || n.body))
    into v_sent
    from (select concat(v_header, v_index + row_number() over (order by e.envelope), E'\n', string_agg(e.entry, E'\n' order by e.ord)) as body
            from (select u.entry, u.ord, (sum(octet_length(u.entry) + 1) over (order by u.ord rows unbounded preceding) - octet_length(u.entry) - 1) / v_space as envelope
                    from unnest(p_entries) with ordinality u(entry, ord)) e
           group by e.envelope
           order by e.envelope
          offset 0) n; -- optimization fence, so that body is computed once
  v_ignored := set_config('fanfare.envelopes', (v_index + v_sent)::text, true);
  return v_sent;
end $$;

-- Sends an oversized entry in parts, one per envelope, starting at envelope p_index.
-- Parts have at most 7,500 bytes and end on a character boundary, because a NOTIFY
-- payload must be valid text. Returns the number of parts.
create or replace function _announce_parts(p_entry text, p_origin bigint, p_index bigint) returns int
language plpgsql volatile as $$
declare
  -- bytea can be sliced in constant time, unlike UTF-8 text.
  v_entry   bytea := convert_to(p_entry, 'UTF8');
  v_length  int := octet_length(v_entry);
  v_from    int := 0;
  v_to      int;
  v_parts   text[] := '{}';
  v_ignored text;
begin
  while v_from < v_length loop
    v_to := least(v_from + 7500, v_length);
    while v_to < v_length and get_byte(v_entry, v_to) & 192 = 128 loop -- UTF-8 continuation byte
      v_to := v_to - 1;
    end loop;
    v_parts := v_parts || convert_from(substr(v_entry, v_from + 1, v_to - v_from), 'UTF8');
    v_from := v_to;
  end loop;
  v_ignored := set_config('fanfare.envelopes', (p_index - 1)::text, true);
  for i in 1 .. cardinality(v_parts) loop
    perform _announce(array[E'S\t' || p_index || E'\t' || i || E'\t' || cardinality(v_parts) || E'\t' || v_parts[i]], p_origin);
  end loop;
  return cardinality(v_parts);
end $$;

-- Returns the entry for a durable frame, or null if the frame is too large and needs
-- _pointer. p_micros is its creation time in Unix microseconds. The planner inlines this
-- function.
create or replace function _entry(p_channel text, p_scope text, p_epoch bigint, p_sequence bigint, p_micros bigint,
  p_content_type text, p_event_type text, p_headers text, p_payload bytea, p_inline_bytes int) returns text language sql stable as $$
  select case
    when octet_length(p_payload) <= p_inline_bytes
     and octet_length(p_payload) * 4 / 3 + octet_length(p_channel) + octet_length(p_scope) + octet_length(p_content_type)
       + octet_length(p_event_type) + coalesce(octet_length(p_headers), 0) <= 7600
    then concat_ws(E'\t', 'D', p_channel, p_scope, p_epoch, p_sequence, p_micros, p_content_type, p_event_type, coalesce(p_headers, ''),
           replace(encode(p_payload, 'base64'), E'\n', '')) end
$$;

-- Returns the pointer entry for a stored frame, or null if the row does not exist.
create or replace function _pointer(p_channel text, p_scope text, p_epoch bigint, p_stream bigint, p_sequence bigint) returns text
language plpgsql stable as $$
begin
  return (select concat_ws(E'\t', 'P', p_channel, p_scope, p_epoch, p_sequence, f.id)
            from channel_frames f where f.stream_id = p_stream and f.sequence = p_sequence);
end $$;

-- Returns the entry for an ephemeral frame. It always includes the payload, which is
-- stored nowhere else. p_epoch is the stream epoch; p_sequence and p_head_origin
-- describe the current head. The planner inlines this function.
create or replace function _ephemeral_entry(p_channel text, p_scope text, p_epoch bigint, p_sequence bigint, p_head_origin bigint, p_micros bigint,
  p_content_type text, p_event_type text, p_headers text, p_payload bytea) returns text language sql stable as $$
  select concat_ws(E'\t', 'E', p_channel, p_scope, p_epoch, p_sequence, p_head_origin, p_micros, p_content_type, p_event_type, coalesce(p_headers, ''),
           replace(encode(p_payload, 'base64'), E'\n', ''))
$$;
