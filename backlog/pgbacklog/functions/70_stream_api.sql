-- The functions that applications call, and the validation of their arguments.
--
-- In PL/pgSQL, all text parameters take the collation of the call's arguments. That collation
-- may conflict with the "C" collation of the tables, or be nondeterministic. Entry points
-- therefore pass one argument with COLLATE "C", which then applies to every nested call.

-- Raises 22023 (invalid_parameter_value) for text that the gRPC API would reject. That includes
-- the reserved prefix in a channel, an event type or a header name.
create or replace function _check_text(p_field text, p_value text, p_min int, p_max int) returns void
language plpgsql immutable as $$
begin
  if p_value is null then
    raise exception using errcode = '22023', message = format('fanfare: %s must not be null', p_field);
  elsif octet_length(p_value) < p_min then
    raise exception using errcode = '22023', message = format('fanfare: %s must not be empty', p_field);
  elsif octet_length(p_value) > p_max then
    raise exception using errcode = '22023',
      message = format('fanfare: %s has %s bytes, the limit is %s', p_field, octet_length(p_value), p_max);
  elsif p_value collate "C" ~ E'[\\x01-\\x1f\\x7f-\\u009f]' then
    raise exception using errcode = '22023', message = format('fanfare: %s contains a control character', p_field);
  elsif starts_with(p_value collate "C", 'fanfare.') and p_field collate "C" in ('channel', 'event_type', 'headers')
  then
    raise exception using errcode = '22023',
      message = format('fanfare: %s must not begin with "fanfare.", which is reserved',
                       case p_field collate "C" when 'headers' then 'names in headers' else p_field end);
  end if;
end $$;

create or replace function _check_frame(p_channel text, p_scope text, p_payload bytea, p_content_type text,
  p_event_type text, p_headers jsonb, p_key text default null, p_expected bigint default null,
  p_expected_epoch bigint default null) returns void
language plpgsql stable as $$
declare
  v_max     int;
  v_count   int;
  v_bytes   int;
  v_ignored pg_catalog.text; -- assignment is cheaper than PERFORM, which starts an executor
begin
  v_ignored := _check_text('channel', p_channel, 1, 255);
  v_ignored := _check_text('scope', p_scope, 0, 255);
  v_ignored := _check_text('content_type', p_content_type, 0, 255);
  v_ignored := _check_text('event_type', p_event_type, 0, 255);
  if p_key is not null then
    v_ignored := _check_text('idempotency_key', p_key, 1, 255);
  end if;
  if p_expected < 0 then
    raise exception using errcode = '22023', message = 'fanfare: expected_sequence must not be negative';
  end if;
  if p_expected_epoch is not null and (p_expected is null or p_expected_epoch < 0) then
    raise exception using errcode = '22023',
      message = 'fanfare: expected_epoch requires expected_sequence and must not be negative';
  end if;
  if p_payload is null then
    raise exception using errcode = '22023', message = 'fanfare: payload must not be null';
  end if;
  if octet_length(p_payload) > _min_frame_limit() then select bytes into v_max from _max_frame_bytes(); end if;
  if octet_length(p_payload) > v_max then
    raise exception using errcode = '22023',
      message = format('fanfare: payload has %s bytes, the limit is %s', octet_length(p_payload), v_max);
  end if;
  if p_headers is null or p_headers = '{}' then return; end if;
  if jsonb_typeof(p_headers) <> 'object' then
    raise exception using errcode = '22023', message = 'fanfare: headers must be a JSON object of strings';
  end if;
  if exists (select from jsonb_each(p_headers) h where jsonb_typeof(h.value) <> 'string') then
    raise exception using errcode = '22023', message = 'fanfare: headers must be a JSON object of strings';
  end if;
  perform _check_text('headers', h.key, 1, 8192) from jsonb_each(p_headers) h;
  select count(*), sum(octet_length(h.key) + octet_length(h.value))
    into v_count, v_bytes from jsonb_each_text(p_headers) h;
  if v_count > 32 then
    raise exception using errcode = '22023',
      message = format('fanfare: headers has %s entries, the limit is 32', v_count);
  end if;
  if v_bytes > 8192 then
    raise exception using errcode = '22023',
      message = format('fanfare: headers has %s bytes, the limit is 8192', v_bytes);
  end if;
end $$;

-- Validates a publish function's seal argument, which marks the stream as complete.
-- Callers skip this check if the argument is false. Null is rejected. True requires the
-- EXECUTE privilege on seal_stream, so that permission to publish does not imply
-- permission to seal. A SECURITY DEFINER function cannot identify its direct caller, so
-- this function checks the session's role.
create or replace function _check_seal(p_seal boolean) returns void
language plpgsql stable as $$
declare
  v_role pg_catalog.name := coalesce(nullif(current_setting('role'), 'none'), session_user);
begin
  if p_seal is null then
    raise exception using errcode = '22023', message = 'fanfare: seal must not be null';
  elsif not has_function_privilege(v_role, 'seal_stream(text, text)', 'execute') then
    raise exception using errcode = '42501',
      message = format('fanfare: permission denied: role %I needs EXECUTE on seal_stream to use the seal option',
                       v_role),
      hint = 'In a SECURITY DEFINER function, call seal_stream instead.';
  end if;
end $$;

-- Publishes a durable frame in the caller's transaction, with the same guarantees as the
-- Publish RPC. Call it just before committing, because the stream stays locked until the
-- transaction ends.
--
-- Errors: 22023 invalid argument, FN001 idempotency key conflict, FN002 expected
-- position mismatch, FN004 sequence numbers exhausted, FN007 stream sealed, 42501 not
-- allowed to seal.
create or replace function publish_bytes(channel text, scope text, payload bytea, content_type text default '',
  event_type text default '', headers jsonb default null, idempotency_key text default null,
  expected_sequence bigint default null, expected_epoch bigint default null, seal boolean default false,
  out "position" text, out epoch bigint, out sequence bigint, out duplicate boolean)
language plpgsql volatile security definer set search_path from current as $$
declare
  r pg_catalog.record;
begin
  perform _check_frame(channel collate "C", scope, payload, content_type, event_type, headers, idempotency_key,
                       expected_sequence, expected_epoch);
  if seal is not false then perform _check_seal(seal); end if;
  r := _publish_one('lane', null, channel collate "C", scope, payload, content_type, event_type,
    nullif(headers, '{}')::text, p_key => idempotency_key, p_expected => expected_sequence,
    p_expected_epoch => expected_epoch, p_seal => seal);
  "position" := format('%s-%s', r.epoch, r.sequence);
  epoch := r.epoch;
  sequence := r.sequence;
  duplicate := r.status = 'duplicate';
  if r.status not in ('stored', 'duplicate') then
    perform _raise_status(0, r.status, epoch, sequence);
  end if;
end $$;

-- Like publish_bytes, for an ephemeral frame. The frame is sent to current subscribers at
-- commit, in order with the stream's other frames, but is neither numbered nor stored.
-- Errors: 22023 invalid argument, FN007 stream sealed.
create or replace function publish_ephemeral_bytes(channel text, scope text, payload bytea,
  content_type text default '', event_type text default '', headers jsonb default null) returns void
language plpgsql volatile security definer set search_path from current as $$
declare
  r pg_catalog.record;
begin
  perform _check_frame(channel collate "C", scope, payload, content_type, event_type, headers);
  r := _publish_one('lane', null, channel collate "C", scope, payload, content_type, event_type,
    nullif(headers, '{}')::text, p_ephemeral => true);
  if r.status <> 'announced' then
    perform _raise_status(0, r.status, r.epoch, r.sequence);
  end if;
end $$;

-- Publishes up to 1,000 frames atomically in the caller's transaction. Streams are locked
-- in sorted order, so batches cannot deadlock each other. Each array has one element per
-- frame; optional arrays may be null. It raises the same errors as publish_bytes, with the
-- 0-based frame index in DETAIL. It also raises FN003 if some frames are duplicates and
-- others are not.
create or replace function publish_batch_bytes(channels text[], scopes text[], payloads bytea[],
  content_types text[] default null, event_types text[] default null, headers jsonb[] default null,
  idempotency_keys text[] default null, expected_sequences bigint[] default null, expected_epochs bigint[] default null,
  seals boolean[] default null)
returns table ("position" text, epoch bigint, sequence bigint, duplicate boolean)
language plpgsql volatile security definer set search_path from current as $$
declare
  v_frame_count int := coalesce(cardinality(channels), 0);
  v_bytes       bigint := 0;
  v_headers     pg_catalog.text[];
  r             pg_catalog.record;
begin
  if v_frame_count = 0 or v_frame_count > 1000 then
    raise exception using errcode = '22023',
      message = format('fanfare: channels has %s entries, the limit is 1 to 1000', v_frame_count);
  end if;
  if cardinality(scopes) is distinct from v_frame_count or cardinality(payloads) is distinct from v_frame_count
     or v_frame_count <> any (array[
       cardinality(content_types), cardinality(event_types), cardinality(headers), cardinality(idempotency_keys),
       cardinality(expected_sequences), cardinality(expected_epochs), cardinality(seals)]) then
    raise exception using errcode = '22023', message = 'fanfare: the arrays of a batch must have the same length';
  end if;
  -- The arrays are read at subscripts 1 to v_frame_count. If an array had other bounds, its
  -- elements would be ignored or applied to the wrong frames.
  if format('[1:%s]', v_frame_count) <> any (array[
       array_dims(channels), array_dims(scopes), array_dims(payloads), array_dims(content_types),
       array_dims(event_types), array_dims(headers), array_dims(idempotency_keys), array_dims(expected_sequences),
       array_dims(expected_epochs), array_dims(seals)]) then
    raise exception using errcode = '22023',
      message = 'fanfare: the arrays of a batch must be one-dimensional and start at subscript 1';
  end if;
  if true = any (seals) then perform _check_seal(true); end if;
  content_types := coalesce(content_types, array_fill(''::text, array[v_frame_count]));
  event_types := coalesce(event_types, array_fill(''::text, array[v_frame_count]));
  headers := coalesce(headers, array_fill(null::jsonb, array[v_frame_count]));
  idempotency_keys := coalesce(idempotency_keys, array_fill(null::text, array[v_frame_count]));
  expected_sequences := coalesce(expected_sequences, array_fill(null::bigint, array[v_frame_count]));
  expected_epochs := coalesce(expected_epochs, array_fill(null::bigint, array[v_frame_count]));
  for i in 1 .. v_frame_count loop
    begin
      perform _check_frame(channels[i] collate "C", scopes[i], payloads[i], content_types[i], event_types[i],
                           headers[i], idempotency_keys[i], expected_sequences[i], expected_epochs[i]);
    exception when invalid_parameter_value then
      raise exception using errcode = '22023',
        message = sqlerrm, detail = format('frame %s of the batch, counted from 0', i - 1);
    end;
    v_bytes := v_bytes + octet_length(payloads[i]);
  end loop;
  if v_bytes > 4194304 then
    raise exception using errcode = '22023',
      message = format('fanfare: payloads has %s bytes, the limit of a batch is 4194304', v_bytes);
  end if;
  select array_agg(nullif(h.h, '{}')::text order by h.n) into v_headers from unnest(headers) with ordinality h(h, n);
  select * into strict r
    from _publish('atomic', null, channels collate "C", scopes, payloads, content_types, event_types, v_headers,
      p_key_hash => case when idempotency_keys is not null then _key_hashes(channels, scopes, idempotency_keys) end,
      p_expected => expected_sequences, p_expected_epoch => expected_epochs, p_seal => seals);
  return query
    select format('%s-%s', u.epoch, u.sequence), u.epoch, u.sequence, u.status = 'duplicate'
      from unnest(r.epoch, r.sequence, r.status) u(epoch, sequence, status);
end $$;

-- publish, publish_ephemeral and publish_batch take the payload as text, because a bytea
-- parameter also accepts strings and silently treats their backslashes as escapes. The bytea
-- versions have separate names, because overloading would make calls with string literals and
-- GRANT statements ambiguous. The wrappers are SECURITY DEFINER so that a role can use them
-- without EXECUTE on the bytea versions.
create or replace function publish(channel text, scope text, payload text, content_type text default '',
  event_type text default '', headers jsonb default null, idempotency_key text default null,
  expected_sequence bigint default null, expected_epoch bigint default null, seal boolean default false,
  out "position" text, out epoch bigint, out sequence bigint, out duplicate boolean)
language plpgsql volatile security definer set search_path from current as $$
begin
  select * into "position", epoch, sequence, duplicate
    from publish_bytes(channel, scope, convert_to(payload, 'UTF8'), content_type, event_type, headers, idempotency_key,
                       expected_sequence, expected_epoch, seal);
end $$;

create or replace function publish_json(channel text, scope text, payload jsonb,
  content_type text default 'application/json', event_type text default '', headers jsonb default null,
  idempotency_key text default null, expected_sequence bigint default null, expected_epoch bigint default null,
  seal boolean default false,
  out "position" text, out epoch bigint, out sequence bigint, out duplicate boolean)
language plpgsql volatile security definer set search_path from current as $$
begin
  select * into "position", epoch, sequence, duplicate
    from publish_bytes(channel, scope, convert_to(payload::text, 'UTF8'), content_type, event_type, headers,
                       idempotency_key, expected_sequence, expected_epoch, seal);
end $$;

create or replace function publish_ephemeral(channel text, scope text, payload text, content_type text default '',
  event_type text default '', headers jsonb default null) returns void
language plpgsql volatile security definer set search_path from current as $$
begin
  perform publish_ephemeral_bytes(channel, scope, convert_to(payload, 'UTF8'), content_type, event_type, headers);
end $$;

create or replace function publish_batch(channels text[], scopes text[], payloads text[],
  content_types text[] default null, event_types text[] default null, headers jsonb[] default null,
  idempotency_keys text[] default null, expected_sequences bigint[] default null, expected_epochs bigint[] default null,
  seals boolean[] default null)
returns table ("position" text, epoch bigint, sequence bigint, duplicate boolean)
language plpgsql volatile security definer set search_path from current as $$
begin
  return query select * from publish_batch_bytes(channels, scopes,
    array(select convert_to(p.payload, 'UTF8') from unnest(payloads) with ordinality p(payload, n) order by p.n),
    content_types, event_types, headers, idempotency_keys, expected_sequences, expected_epochs, seals);
end $$;

-- Closes a stream in the caller's transaction. Subscribers receive the remaining frames
-- and then the close. Returns the last position, or 0-0 if the stream does not exist.
-- Error: FN002 if the head's epoch differs from expected_epoch.
create or replace function close_stream(channel text, scope text, expected_epoch bigint default null,
  out "position" text, out epoch bigint, out sequence bigint, out already_closed boolean)
language plpgsql volatile security definer set search_path from current as $$
declare
  r pg_catalog.record;
begin
  perform _check_text('channel', channel, 1, 255);
  perform _check_text('scope', scope, 0, 255);
  select * into strict r from _close(channel collate "C", scope, expected_epoch, null);
  "position" := format('%s-%s', r.epoch, r.sequence);
  epoch := r.epoch;
  sequence := r.sequence;
  already_closed := r.outcome = 'already_closed';
  if r.outcome = 'epoch_mismatch' then
    raise exception using errcode = 'FN002',
      message = format('fanfare: expected epoch mismatch: stream head is %s', "position");
  end if;
end $$;

-- Seals a stream in the caller's transaction. Frames that fanfare.send has queued for the
-- stream are published first. The stream keeps its frames and accepts no more. Returns the
-- last position. Error: 22023 invalid argument.
create or replace function seal_stream(channel text, scope text,
  out "position" text, out epoch bigint, out sequence bigint, out already_sealed boolean)
language plpgsql volatile security definer set search_path from current as $$
begin
  perform _check_text('channel', channel, 1, 255), _check_text('scope', scope, 0, 255);
  select * into epoch, sequence, already_sealed from _seal(channel collate "C", scope, null);
  "position" := format('%s-%s', epoch, sequence);
end $$;

-- Deletes a stream's frames up to the sequence "through", or all of them, in the caller's transaction,
-- and returns how many. Frames that fanfare.send has queued for the stream are published first.
-- Error: 22023 invalid argument.
create or replace function trim_stream(channel text, scope text, through bigint default 9223372036854775807)
returns bigint
language plpgsql volatile security definer set search_path from current as $$
begin
  if channel collate "C" = 'fanfare.revocations' then
    raise exception using errcode = '22023',
      message = 'fanfare: channel "fanfare.revocations" cannot be trimmed, because revoked tokens would work again';
  elsif channel collate "C" is distinct from 'fanfare.feed' then
    perform _check_text('channel', regexp_replace(channel collate "C", '^fanfare[.]presence[.]', ''), 1, 255);
  end if;
  -- A feed's scope is a channel, which can have the presence prefix.
  perform _check_text('scope', scope, 0, case channel collate "C" when 'fanfare.feed' then 272 else 255 end);
  if through is null then -- as from a query that found no frame
    raise exception using errcode = '22023', message = 'fanfare: through must not be null; omit it to delete all frames';
  elsif through < 0 then
    raise exception using errcode = '22023', message = 'fanfare: through must not be negative';
  end if;
  return _trim_through(channel collate "C", scope, through);
end $$;

-- Raises 22023 for an interval outside the range that policies allow.
create or replace function _check_age(p_field text, p_age interval) returns void
language plpgsql immutable as $$
begin
  if extract(epoch from p_age) < 0 then
    raise exception using errcode = '22023', message = format('fanfare: %s must not be negative', p_field);
  elsif extract(epoch from p_age) > 876000 * 3600::numeric then
    raise exception using errcode = '22023',
      message = format('fanfare: %s must be at most 876000 hours, 100 years', p_field);
  end if;
end $$;

-- A presence channel is accepted only if p_allow_presence is true.
create or replace function _check_policy_name(p_channel text, p_prefix boolean, p_allow_presence boolean) returns void
language plpgsql immutable as $$
begin
  if p_prefix is null then
    raise exception using errcode = '22023', message = 'fanfare: prefix must not be null';
  end if;
  if p_channel collate "C" = 'fanfare.revocations' and not p_prefix then return; end if;
  if p_allow_presence and not p_prefix and starts_with(p_channel collate "C", 'fanfare.presence.') then
    p_channel := substr(p_channel, length('fanfare.presence.') + 1);
  end if;
  perform _check_text('channel', p_channel, case when p_prefix then 0 else 1 end, 255);
end $$;

-- Changes the retention policy of a channel or channel prefix. backlog and retention_age limit
-- replay. stream_retention is how long a stream is kept once it is closed, sealed, or empty and
-- idle. feed_backlog enables the channel's feed and limits its replay. A null limit stays unchanged.
--
-- Errors: 22023 invalid argument, FN005 too many policies.
create or replace function set_policy(channel text, prefix boolean default false, backlog bigint default null,
  retention_age interval default null, stream_retention interval default null,
  feed_backlog bigint default null) returns void
language plpgsql volatile security definer set search_path from current as $$
begin
  perform _check_policy_name(channel, prefix, num_nonnulls(backlog, retention_age, stream_retention) = 0);
  if num_nonnulls(backlog, retention_age, stream_retention, feed_backlog) = 0 then
    raise exception using errcode = '22023',
      message = 'fanfare: at least one of backlog, retention_age, stream_retention and feed_backlog is required',
      hint = 'To clear a limit or remove a policy, call reset_policy.';
  end if;
  if backlog < 0 then
    raise exception using errcode = '22023', message = 'fanfare: backlog must not be negative';
  end if;
  if feed_backlog < 0 then
    raise exception using errcode = '22023', message = 'fanfare: feed_backlog must not be negative';
  elsif feed_backlog is not null and prefix then
    raise exception using errcode = '22023',
      message = 'fanfare: feed_backlog must be set on an exact channel, not on a prefix';
  end if;
  perform _check_age('retention_age', retention_age);
  perform _check_age('stream_retention', stream_retention);
  if extract(epoch from stream_retention) = 0 then
    raise exception using errcode = '22023', message = 'fanfare: stream_retention must not be 0';
  end if;
  if channel collate "C" = 'fanfare.revocations'
     and (num_nonnulls(backlog, stream_retention, feed_backlog) > 0
          or (extract(epoch from retention_age) > 0) is not true) then
    raise exception using errcode = '22023',
      message = 'fanfare: channel "fanfare.revocations" accepts only retention_age, which must not be 0';
  end if;
  perform _set_policy(channel collate "C", prefix, backlog, retention_age, stream_retention, feed_backlog, null, null);
end $$;

-- Clears the named limits of a policy, so that they are inherited again. A policy without
-- limits is removed. Error: 22023 invalid argument.
create or replace function reset_policy(channel text, prefix boolean default false,
  fields text[] default '{backlog,retention_age,stream_retention,feed_backlog}') returns void
language plpgsql volatile security definer set search_path from current as $$
begin
  perform _check_policy_name(channel, prefix, true);
  if (cardinality(fields) > 0
      and fields collate "C" <@ '{backlog,retention_age,stream_retention,feed_backlog}') is not true then
    raise exception using errcode = '22023',
      message = 'fanfare: fields must list one or more of backlog, retention_age, stream_retention and feed_backlog';
  end if;
  perform _set_policy(channel collate "C", prefix, null, null, null, null, fields, null);
end $$;
