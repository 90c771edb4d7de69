-- Feeds. The feed of a channel is the stream with the channel 'fanfare.feed' and that channel's
-- name as its scope.
--
-- A publisher inserts its copies into the outbox while it holds the source stream's lock, so
-- each scope's copies have ascending IDs and become visible in that order. Only the sequencer
-- locks the feed. If publishers did, they would deadlock with each other.

-- Queues a copy of each stored frame whose channel has a feed, followed by a marker frame if
-- the frame seals its stream. The arrays have one element per frame, as in _publish.
--
-- It adds the work that this causes for the sequencer to the setting fanfare.feed_load, which
-- replicas use for backpressure. The unit is one row or 2 KiB of payload, so that
-- _outbox_batch_rows() units fit in one round.
create or replace function _copy_to_feeds(p_status publish_status[], p_channel text[], p_scope text[], p_epoch bigint[],
  p_sequence bigint[], p_payload bytea[], p_content_type text[], p_event_type text[], p_headers text[],
  p_by_pointer boolean[], p_seal boolean[]) returns void
language plpgsql volatile as $$
declare
  v_load bigint;
begin
  with queued as (
    insert into outbox (by_pointer, channel, scope, content_type, event_type, headers, payload)
    select f.by_pointer is true, 'fanfare.feed', f.channel, c.content_type, c.event_type,
           coalesce(c.headers::jsonb, '{}')
             || jsonb_build_object('fanfare.scope', f.scope, 'fanfare.position', f.epoch || '-' || f.sequence),
           c.payload
      from unnest(p_status, p_channel, p_scope, p_epoch, p_sequence, p_payload, p_content_type, p_event_type,
                  p_headers, p_by_pointer, p_seal) with ordinality
             f(status, channel, scope, epoch, sequence, payload, content_type, event_type, headers, by_pointer, seal, i)
     cross join lateral (values (false, f.content_type, f.event_type, f.headers, f.payload),
                                (true, '', 'fanfare.source_sealed', null, ''))
             c(marker, content_type, event_type, headers, payload)
     where f.status = 'stored' and (f.seal or not c.marker)
       and f.channel = any (array(select p.channel from policies p
                                   where p.channel = any (p_channel) and p.feed_backlog is not null))
     order by f.i, c.marker
    returning octet_length(payload) as bytes)
  select sum(1 + bytes / 2048) into v_load from queued;
  if v_load is null then return; end if;
  v_load := v_load + coalesce(nullif(current_setting('fanfare.feed_load', true), '')::bigint, 0);
  -- Unlike a sender, this transaction uses NOTIFY anyway, so another notification costs little.
  perform set_config('fanfare.feed_load', v_load::text, true), _wake_sequencer();
end $$;

-- Queues a marker frame for a stream that the caller has locked, if its channel has a feed.
create or replace function _mark_feed(s streams, p_event_type text) returns void
language plpgsql volatile as $$
begin
  if exists (select from policies p where p.channel = s.channel and p.feed_backlog is not null) then
    perform _copy_to_feeds('{stored}', array[s.channel], array[s.scope], array[s.epoch # s.head_origin], array[s.head],
                           array[''::bytea], array[''], array[p_event_type], null, null, null);
  end if;
end $$;

-- Queues the close of a channel's feed, behind the copies that are already in the outbox.
create or replace function _queue_feed_close(p_channel text) returns void
language plpgsql volatile as $$
begin
  insert into outbox (by_pointer, seal, channel, scope, content_type, event_type, payload)
  values (false, true, 'fanfare.feed', p_channel, '', '', '');
  perform _wake_sequencer();
end $$;

-- Deletes the outbox row from _queue_feed_close and closes the feed, unless another
-- transaction has done so first.
create or replace function _close_feed(p_id bigint, p_channel text, p_lock_timeout_ms int) returns void
language plpgsql volatile as $$
declare
  v_locked pg_catalog.record;
begin
  perform _pin_settings(p_lock_timeout_ms);
  v_locked := _lock_stream('fanfare.feed', p_channel, _lock_origin());
  delete from outbox where id = p_id;
  if found then
    perform _close_locked(v_locked.r, v_locked.row_tid, null);
  else
    perform _delete_unused_streams(array[v_locked.r], array[v_locked.row_tid]);
  end if;
end $$;

-- Deletes the copies among p_ids that committed too late: their feed is disabled, and its
-- close does not follow them in the outbox. Publishing them would reopen the feed. p_scopes
-- lists the feeds of those rows. Returns whether any row was deleted.
create or replace function _discard_late_copies(p_ids bigint[], p_scopes text[]) returns boolean
language plpgsql volatile as $$
declare
  v_discarded boolean := false;
  v           pg_catalog.record;
begin
  -- One statement reads the policy and the close, because one transaction writes both.
  -- "+ 0" keeps the planner from finding the maximum by scanning the primary key.
  for v in select f.scope, (select max(o.id + 0) from outbox o
                             where o.channel = 'fanfare.feed' and o.scope = f.scope and o.seal) as close_id
             from (select distinct unnest(p_scopes) as scope) f
            where not exists (select from policies p where p.channel = f.scope and p.feed_backlog is not null) loop
    -- Separate conditions on the channel and scope would let the planner read all of the feed's rows.
    delete from outbox
     where id = any (p_ids) and channel || E'\t' || scope = E'fanfare.feed\t' || v.scope and id > coalesce(v.close_id, 0);
    v_discarded := v_discarded or found;
  end loop;
  return v_discarded;
end $$;
