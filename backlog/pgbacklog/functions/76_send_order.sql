-- The order of sends and other writes. A publish, close, seal or trim follows the sends to its stream
-- that had committed when it was called, and those of its own transaction. It publishes a few such
-- rows itself. A bulk is first published in rounds, which subscribers can follow.

-- Reports whether a publish must look for outbox rows. At SERIALIZABLE, reading the outbox would
-- make unrelated senders conflict, so a publish does so only after its own transaction has sent to
-- the channel. The planner inlines this function.
create or replace function _follows_sends(p_channel text) returns boolean language sql stable as $$
  select current_setting('transaction_isolation') <> 'serializable'
      or strpos(current_setting('fanfare.sent_channels', true), E'\n' || p_channel || E'\n') > 0 is true
$$;

-- Records a SERIALIZABLE transaction's send for _follows_sends.
create or replace function _record_sent_channel(p_channel text) returns void language plpgsql volatile as $$
begin
  if _follows_sends(p_channel) then return; end if;
  perform set_config('fanfare.sent_channels',
                     concat(E'\n', p_channel, E'\n', current_setting('fanfare.sent_channels', true)), true);
end $$;

-- Returns the ID of the last outbox row that the caller must wait for. A replica that retries passes
-- the value of its first attempt, so that later sends cannot delay it forever.
create or replace function _last_earlier_send() returns bigint language sql volatile as $$
  select coalesce(nullif(current_setting('fanfare.last_send', true), '')::bigint, pg_sequence_last_value('outbox_id_seq'))
$$;

-- Returns once at most one batch of a stream's outbox rows is left up to p_last_id. Call it before
-- locking the stream.
--
-- A replica gets FN101 instead of waiting, and publishes the rows with _flush_stream. An application
-- cannot commit in between, so it waits for the sequencer. It gives up, and will publish the rows
-- itself, after a second without progress, or if waiting cannot help.
create or replace function _yield_to_bulk(p_channel text, p_scope text, p_last_id bigint, p_lock_timeout_ms int)
returns void language plpgsql volatile as $$
declare
  v_id       bigint; -- of the first row beyond one batch
  v_previous bigint;
  v_give_up  pg_catalog.timestamptz;
begin
  loop
    -- "+ 0" matches the index outbox_stream. The sequencer cannot see the caller's own rows.
    select o.id into v_id from outbox o
     where o.scope = p_scope and o.channel = p_channel and o.id + 0 <= p_last_id
       and o.xid is distinct from pg_current_xact_id_if_assigned()
     order by o.id + 0 offset _outbox_batch_rows() limit 1;
    exit when not found;
    if p_lock_timeout_ms is not null then
      raise exception using errcode = 'FN101', message = 'fanfare: earlier sends to the stream are still being published',
        detail = json_build_object('channel', p_channel, 'scope', p_scope, 'id', p_last_id);
    end if;
    exit when current_setting('transaction_isolation') <> 'read committed' -- the snapshot would not change
           or (select t.xmin = pg_current_xact_id_if_assigned()::xid from streams t -- the caller's lock keeps the sequencer out
                where t.channel = p_channel and t.scope = p_scope order by t.generation desc limit 1);
    if v_id is distinct from v_previous then
      v_previous := v_id;
      v_give_up := clock_timestamp() + '1 second';
    end if;
    exit when clock_timestamp() > v_give_up;
    perform pg_sleep(0.02);
  end loop;
end $$;

-- Like _lock_stream, but first publishes all of the stream's outbox rows, as a close, seal or trim needs.
create or replace function _lock_and_flush(p_channel text, p_scope text, p_lock_timeout_ms int, out r streams,
  out row_tid tid)
language plpgsql volatile as $$
declare
  v pg_catalog.record;
begin
  perform _yield_to_bulk(p_channel, p_scope, _last_earlier_send(), p_lock_timeout_ms);
  v := _lock_stream(p_channel, p_scope, _lock_origin());
  if _flush_outbox(p_channel, p_scope, null, p_lock_timeout_ms) then
    v := _lock_stream(p_channel, p_scope, _server_origin());
  end if;
  r := v.r;
  row_tid := v.row_tid;
end $$;

-- Like _lock_streams with p_wait, but first publishes the streams' outbox rows. It leaves later sends
-- to the sequencer, unless the caller will seal a stream, which would reject them.
create or replace function _lock_streams_and_flush(p_channel text[], p_scope text[], p_seals boolean,
  p_lock_timeout_ms int, out rows streams[], out tids tid[], out frame_stream int[])
language plpgsql volatile as $$
declare
  v_last_id bigint := _last_earlier_send();
  v         pg_catalog.record;
begin
  perform _yield_to_bulk(s.channel, s.scope, v_last_id, p_lock_timeout_ms)
     from (select distinct * from unnest(p_channel, p_scope) f(channel, scope)) s;
  v := _lock_streams(p_channel, p_scope, true, _lock_origin());
  if (select bool_or(_flush_outbox(s.channel, s.scope, null, p_lock_timeout_ms, case when not p_seals then v_last_id end))
        from unnest(v.rows) s) then
    v := _lock_streams(p_channel, p_scope, true, _server_origin());
  end if;
  rows := v.rows;
  tids := v.tids;
  frame_stream := v.frame_stream;
end $$;

-- Like _lock_streams_and_flush, for a 'batch'. That holds a lock which all other batches need, so it
-- publishes only a few rows, and skips the streams that have more as if they were locked.
create or replace function _try_lock_streams_and_flush(p_channel text[], p_scope text[], p_lock_timeout_ms int,
  out rows streams[], out tids tid[], out frame_stream int[])
language plpgsql volatile as $$
declare
  v         pg_catalog.record := _lock_streams(p_channel, p_scope, false, _lock_origin());
  v_ids     bigint[];
  v_skipped pg_catalog.text[]; -- as "CHANNEL<tab>SCOPE"
begin
  -- A stream that is locked now must stay skipped, because its rows are not looked at.
  v_skipped := array(select f.channel || E'\t' || f.scope
                       from unnest(p_channel, p_scope, v.frame_stream) f(channel, scope, stream) where f.stream is null);
  v_ids := array(select o.id from unnest(v.rows) s
                  cross join lateral (select r.id from outbox r where r.scope = s.scope and r.channel = s.channel
                                       order by r.id + 0 limit _max_overtaking_rows() + 1) o);
  perform _publish_outbox((_rows_of_small_streams(v_ids, 0))[1 : _outbox_batch_rows()], 'batch', p_lock_timeout_ms);
  v_skipped := v_skipped || array(select o.channel || E'\t' || o.scope from outbox o where o.id = any (v_ids));
  v := _lock_streams(p_channel, p_scope, false, _server_origin());
  rows := v.rows;
  tids := v.tids;
  frame_stream := array(select case when f.channel || E'\t' || f.scope <> all (v_skipped) then f.stream end
                          from unnest(p_channel, p_scope, v.frame_stream) with ordinality f(channel, scope, stream, i)
                         order by f.i);
end $$;
