-- Revocations. Each one is a row of pending_revocations, then a frame in the stream
-- fanfare.revocations, and finally a row of old_revocations. Replicas read the first two, so a
-- revocation holds from its commit, whether or not the sequencer is running.
--
-- A replica must know of a revocation before it delivers a frame that committed with it or later.
-- It therefore looks for new revocations:
--
--   - after each read of frames, by calling _has_new_revocations;
--   - after the entry R, which revoke announces, and after each frame of that stream;
--   - after an envelope with the flag from _may_hide_revocation.

-- Revokes the tokens that are issued to a subject until the caller's transaction commits. Returns
-- the time until which the subject's tokens without an issue time are refused too. It never waits
-- for another transaction. Error: 22023 invalid argument.
--
-- The row must give the same frame as backlog.NewRevocation. A subject may contain control
-- characters, because a token's subject may.
create or replace function revoke(subject text) returns timestamptz
language plpgsql volatile security definer set search_path from current as $$
declare
  v_subject pg_catalog.bytea := convert_to(subject, 'UTF8');
  v_until   pg_catalog.timestamptz;
begin
  if (octet_length(v_subject) between 1 and 8192) is not true then
    raise exception using errcode = '22023', message = format('fanfare: subject must have 1 to 8192 bytes, got %s',
                                                              coalesce(octet_length(v_subject)::text, 'null'));
  end if;
  select date_trunc('second', clock_timestamp() + p.retention_age) into v_until from _policy('fanfare.revocations') p;
  if _may_prepare() then
    set constraints fanfare_announce deferred; -- overrides SET CONSTRAINTS ALL IMMEDIATE
  else
    perform _announce_revocations();
  end if;
  -- The trigger does not fire in the worker of a logical subscription, which could not run it.
  insert into pending_revocations (headers, subject, unannounced)
  values (jsonb_build_object('fanfare.until', extract(epoch from v_until)::bigint::text), v_subject,
          _may_prepare() and current_setting('session_replication_role') = 'replica');
  return v_until;
end $$;

-- Reports whether this is the transaction's first call for the schema. A rollback to a savepoint
-- undoes the call, together with any notification.
create or replace function _is_first_revocation() returns boolean language sql volatile as $$
  select case when current_setting('fanfare.revoked', true) = current_setting('search_path') then false
              else set_config('fanfare.revoked', current_setting('search_path'), true) is not null end
$$;

-- Tells the replicas at commit, and so before any later frame, that there are new revocations. Like
-- _wake, it does nothing once the notification queue is half full. Replicas then no longer rely on it;
-- see listener.Bus.
create or replace function _announce_revocations() returns void
language plpgsql volatile set trace_notify = off set debug_print_plan = off as $$
begin
  if _is_first_revocation() and pg_notification_queue_usage() < 0.5 and exists (select from announcement_config) then
    perform _announce(array['R'], _server_origin()), _wake_sequencer();
  end if;
end $$;

-- A transaction that has notified cannot be prepared, so on servers that allow prepared
-- transactions, the announcement waits for this deferred trigger. Unless the transaction is about to
-- commit, the trigger marks one of its rows for _has_unannounced_revocations instead.
create or replace function _announce_unless_preparing() returns trigger
language plpgsql security definer set search_path from current set enable_seqscan = off as $$
begin
  if tg_relid <> 'pending_revocations'::regclass then perform _raise_wrong_table(); end if;
  if (current_query() collate "C" ~* E'\\m(prepare\\s+transaction|set\\s+constraints)\\M') is not true then
    perform _announce_revocations();
  elsif _is_first_revocation() then
    update pending_revocations set unannounced = true where ctid = new.ctid;
  end if;
  return null;
end $$;
do $$ begin
  if not exists (select from pg_trigger
                  where tgrelid = 'pending_revocations'::regclass and tgname = 'fanfare_announce') then
    create constraint trigger fanfare_announce after insert on pending_revocations initially deferred
      for each row when (current_setting('max_prepared_transactions') <> '0')
      execute function _announce_unless_preparing();
  end if;
end $$;

-- Moves a batch of pending revocations into their stream, and returns the publish_status of the last
-- one, or 'rejected'. The caller must hold sequencer_lock.
create or replace function _publish_revocations(p_lock_timeout_ms int) returns text language plpgsql volatile as $$
declare
  b        pg_catalog.record;
  v_status pg_catalog.text;
begin
  select array_agg(r.ctid) as tids, array_agg(r.subject) as subjects, array_agg(r.headers::text) as headers,
         array_agg('fanfare.revocations'::text) as channels, array_agg(''::text) as blanks
    into b from (select ctid, * from pending_revocations order by xid, id limit _outbox_batch_rows()) r;
  v_status := (_publish('batch', p_lock_timeout_ms, b.channels, b.blanks, b.subjects, b.blanks, b.blanks, b.headers,
                        p_key_hash => null, p_from_outbox => true)).status[cardinality(b.tids)];
  if v_status = 'stored' then delete from pending_revocations where ctid = any (b.tids); end if;
  return v_status;
exception when data_exception or integrity_constraint_violation or plpgsql_error
            or cardinality_violation or with_check_option_violation or program_limit_exceeded then
  -- They hold while they are pending, and count toward the outbox's lag, which raises an alert.
  raise warning 'fanfare: cannot publish revocations: % (SQLSTATE %)', sqlerrm, sqlstate;
  return 'rejected';
end $$;

-- Keeps the revocations up to the sequence p_floor, which are about to be trimmed from their stream.
create or replace function _keep_old_revocations(s streams, p_floor bigint) returns void language plpgsql volatile as $$
begin
  insert into old_revocations as o (subject_hash, created)
  select sha256(f.payload), max(f.created) from channel_frames f
   where f.stream_id = s.stream_id and f.sequence > s.floor and f.sequence <= p_floor group by 1
  on conflict (subject_hash) do update set created = greatest(o.created, excluded.created);
end $$;

-- Returns "HISTORY/STREAM". STREAM changes whenever the stream of revocations grows or is trimmed.
-- HISTORY changes whenever transaction IDs may be reused: with the origin, and after a crash, which
-- resets the statistics. If stats_fetch_consistency were "snapshot", reading the time of that reset
-- would copy the statistics of every table.
create or replace function _revocation_state() returns text
language plpgsql stable security definer set search_path from current
  set enable_seqscan = off set enable_bitmapscan = off set jit = off set stats_fetch_consistency = none as $$
begin
  return concat(_server_origin(), '-', date_part('epoch', pg_stat_get_bgwriter_stat_reset_time()), '/',
                (select concat_ws('-', s.stream_id, s.head, s.floor) from streams s
                  where s.channel = 'fanfare.revocations' and s.scope = '' order by s.generation desc limit 1));
end $$;

-- Reports whether there may be revocations that a read with the given state and snapshot did not see.
-- The scans skip the rows that were deleted before that read, which VACUUM may be unable to remove.
create or replace function _has_new_revocations(p_state text, p_snapshot pg_snapshot) returns boolean
language plpgsql stable security definer set search_path from current
  set enable_seqscan = off set enable_bitmapscan = off set jit = off set plan_cache_mode = force_generic_plan as $$
begin
  return _revocation_state() <> p_state
      or exists (select from pending_revocations where xid >= pg_snapshot_xmax(p_snapshot))
      or exists (select from pending_revocations where xid = any (array(select pg_snapshot_xip(p_snapshot))));
end $$;
