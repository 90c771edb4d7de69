-- Replicas call these task functions at READ COMMITTED. The functions never wait for a
-- locked task, so they cannot deadlock. Instead, the replica releases its connection and
-- retries later.
--
-- The planner settings force index scans. Otherwise, a plan that was cached while the
-- table was small could keep scanning the whole table after it has grown.
--
-- _pin_settings(n) forces synchronous commit and sets lock_timeout to n milliseconds. It
-- returns nothing useful, so its result is assigned to v_ignored.

create or replace function _header_bytes(p_headers jsonb) returns bigint
language plpgsql immutable strict as $$
begin
  return (select sum(octet_length(h.key) + octet_length(h.value)) from jsonb_each_text(p_headers) h);
end $$;

-- Stores validated tasks and returns one row for each, in order. task_id is null if another
-- transaction is using one of the task's keys, and the caller must retry. "conflict" is true if the
-- idempotency key was used for task_id with other content. A key's epoch is 1 if its enqueue was merged
-- into an existing task by a unique key, and otherwise 0.
create or replace function _enqueue_tasks(p_channel text[], p_group text[], p_payload bytea[], p_content_type text[],
  p_headers text[], p_delay interval[], p_max_attempts int[], p_key text[], p_release_key boolean[],
  p_idempotency_key text[], p_generated_key boolean[])
returns table (task_id bigint, duplicate boolean, conflict boolean)
language plpgsql volatile security definer set search_path from current
  set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
declare
  v_ignored pg_catalog.text := _pin_settings(1); -- INSERT has no SKIP LOCKED, so use the shortest lock timeout
  v_now     pg_catalog.timestamptz := clock_timestamp();
  v_ids     bigint[];
  v_hashes  pg_catalog.uuid[];
  v_digests pg_catalog.bytea[];
  v_repeats bigint[]; -- the IDs of the tasks whose idempotency key is not new
  v_own     boolean; -- an earlier attempt of this call stored the task
  v_half    int := cardinality(p_channel) / 2;
begin
  for i in 1 .. cardinality(p_channel) loop
    v_ids[i] := nextval('task_ids');
    continue when p_idempotency_key[i] = '';
    v_hashes[i] := _task_key_hash(p_channel[i], p_group[i], p_idempotency_key[i]);
    v_digests[i] := _digest(coalesce(p_payload[i], ''), p_content_type[i], '', nullif(p_headers[i], ''), false);
  end loop;
  begin
    if v_hashes is not null then
      with keyed as (select i from generate_subscripts(v_hashes, 1) i where v_hashes[i] is not null),
      stored as (
        insert into idempotency_keys (key_hash, digest, epoch, sequence, expires)
        select v_hashes[i], v_digests[i], 0, v_ids[i],
               _key_expiry(p_generated_key[i], v_now, (select idempotency_window from settings where only_row))
          from keyed on conflict do nothing returning sequence)
      select array(select v_ids[i] from keyed except select sequence from stored) into v_repeats;
    end if;
    insert into tasks (id, channel, group_name, payload, content_type, headers, created, due, max_attempts,
                       unique_key, release_key_on_claim)
    overriding system value
    select u.id, u.channel, u.group_name, coalesce(u.payload, ''), u.content_type, nullif(u.headers, '')::jsonb,
           v_now, v_now + u.delay, u.max_attempts, nullif(u.key, ''), u.release_key
      from unnest(v_ids, p_channel, p_group, p_payload, p_content_type, p_headers, p_delay,
                  p_max_attempts, p_key, p_release_key)
           u(id, channel, group_name, payload, content_type, headers, delay, max_attempts, key, release_key)
     where (u.id = any (v_repeats)) is not true
    on conflict (channel, group_name, unique_key) where unique_key is not null and finished is null do nothing;
    if not found then perform _await_replication(); end if; -- every task is a duplicate
  exception when lock_not_available then
    if v_half = 0 then
      return query select null::bigint, false, false;
    else
      -- Retry each half of the batch separately. This finds the blocked tasks with far
      -- fewer subtransactions than inserting the tasks one at a time.
      return query select * from _enqueue_tasks(
        p_channel[1 : v_half], p_group[1 : v_half], p_payload[1 : v_half], p_content_type[1 : v_half],
        p_headers[1 : v_half], p_delay[1 : v_half], p_max_attempts[1 : v_half], p_key[1 : v_half],
        p_release_key[1 : v_half], p_idempotency_key[1 : v_half], p_generated_key[1 : v_half]);
      return query select * from _enqueue_tasks(
        p_channel[v_half + 1:], p_group[v_half + 1:], p_payload[v_half + 1:], p_content_type[v_half + 1:],
        p_headers[v_half + 1:], p_delay[v_half + 1:], p_max_attempts[v_half + 1:], p_key[v_half + 1:],
        p_release_key[v_half + 1:], p_idempotency_key[v_half + 1:], p_generated_key[v_half + 1:]);
    end if;
    return;
  end;
  for i in 1 .. cardinality(v_ids) loop
    conflict := false;
    v_own := false;
    if v_ids[i] = any (v_repeats) then
      select k.sequence, k.digest <> v_digests[i], p_generated_key[i] and k.epoch = 0 into task_id, conflict, v_own
        from idempotency_keys k where k.key_hash = v_hashes[i];
      conflict := conflict is true;
    else
      task_id := case p_key[i] when '' then v_ids[i] else _task_by_key(p_channel[i], p_group[i], p_key[i]) end;
      if task_id is null then
        delete from idempotency_keys k where k.key_hash = v_hashes[i];
      elsif task_id <> v_ids[i] then
        update idempotency_keys k set sequence = task_id, epoch = 1 where k.key_hash = v_hashes[i];
      end if;
    end if;
    duplicate := task_id is distinct from v_ids[i] and v_own is not true;
    return next;
  end loop;
end $$;

-- Returns the ID of the unfinished task with the given unique key, or null.
create or replace function _task_by_key(p_channel text, p_group text, p_key text) returns bigint
language plpgsql volatile set enable_seqscan = off set enable_bitmapscan = off as $$
begin
  return (select t.id from tasks t
           where t.channel = p_channel and t.group_name = p_group and t.unique_key = p_key and t.finished is null);
end $$;

-- Like _task_by_key, but also prevents claims of the task until the caller's transaction ends.
-- Otherwise a worker could run the task before the caller's changes are visible. FOR KEY SHARE
-- conflicts with FOR UPDATE, which claims use, but not with the FOR NO KEY UPDATE of
-- _update_claims. It therefore never delays a worker that is already running the task.
create or replace function _lock_task_by_key(p_channel text, p_group text, p_key text, out id bigint,
  out due timestamptz)
language plpgsql volatile set enable_seqscan = off set enable_bitmapscan = off as $$
begin
  select t.id, t.due into id, due from tasks t
   where t.channel = p_channel and t.group_name = p_group and t.unique_key = p_key and t.finished is null for key share;
end $$;

-- Leases tasks that the caller has locked FOR UPDATE, and returns them in the given order. A
-- task with no attempts left is marked dead instead.
create or replace function _lease_tasks(p_ids bigint[], p_lease interval) returns setof tasks
language plpgsql volatile set enable_sort = on as $$
declare
  v_now pg_catalog.timestamptz := clock_timestamp();
begin
  return query
  with leased as (
    update tasks t
       set state       = case when t.attempt < t.max_attempts then 'running' else 'dead' end,
           attempt     = case when t.attempt < t.max_attempts then t.attempt + 1 else t.attempt end,
           due         = case when t.attempt < t.max_attempts then v_now + p_lease else t.due end,
           lease_token = case when t.attempt < t.max_attempts then gen_random_uuid() end,
           finished    = case when t.attempt >= t.max_attempts then v_now end,
           last_error  = case when t.state = 'running' then 'lease expired' else t.last_error end,
           unique_key  = case when not t.release_key_on_claim then t.unique_key end,
           release_key_on_claim = false
     where t.id = any (p_ids) returning t.*)
  select * from leased l order by array_position(p_ids, l.id);
end $$;

-- A task whose lease has expired twice in a row may be crashing its worker, or may only have shared
-- that worker. Once one such task of a group is down to its last attempt, they run one at a time, so
-- that only the cause dies. The function returns the task whose turn it is, 0 while one is running,
-- or null if they may all run. The index tasks_suspect has these tasks.
create or replace function _next_suspect(p_channel text, p_group text, p_now timestamptz) returns bigint
language plpgsql volatile set enable_sort = on as $$
begin
  return (select case when not bool_or(t.attempt >= t.max_attempts - 1) then null
                      when max(t.due) > p_now then 0
                      else (array_agg(t.id order by t.due, t.id))[1] end
            from tasks t
           where t.channel = p_channel and t.group_name = p_group and t.state = 'running' and t.attempt > 1
             and t.last_error = 'lease expired' and (t.attempt < t.max_attempts or t.due > p_now));
end $$;

-- Locks and leases the tasks of a group that are due to run. "more" is true if p_limit or
-- p_max_bytes was reached. The tasks are selected by a separate statement, because a
-- subquery with LIMIT and SKIP LOCKED can be rescanned and so exceed its limit.
--
-- Expired leases count only while the time is before p_expiry_deadline. The replica sets it so
-- that workers can report their results after an outage.
create or replace function _claim_tasks(p_channel text, p_group text, p_limit int, p_max_bytes int, p_lease interval,
  p_expiry_deadline timestamptz)
returns table (task tasks, more boolean)
language plpgsql volatile security definer set search_path from current
  set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off
  set enable_sort = off set jit = off as $$
declare
  v_ignored pg_catalog.text := _pin_settings(500);
  v_now     pg_catalog.timestamptz := clock_timestamp();
  v_ids     bigint[];
  v_id      bigint;
  v_size    bigint;
  v_bytes   bigint := 0;
begin
  for v_id, v_size in
    select t.id, octet_length(t.payload) + octet_length(t.last_error) + coalesce(_header_bytes(t.headers), 0)
      from tasks t
     where t.channel = p_channel and t.group_name = p_group and t.state in ('waiting', 'running') and t.due <= v_now
       and (t.state = 'waiting'
            or v_now < p_expiry_deadline
               and (t.last_error <> 'lease expired' or t.attempt <= 1 or t.attempt >= t.max_attempts
                    or t.id = coalesce((select _next_suspect(p_channel, p_group, v_now)), t.id)))
     order by t.due, t.id limit p_limit for update skip locked
  loop
    v_ids := array_append(v_ids, v_id);
    v_bytes := v_bytes + v_size;
    exit when v_bytes >= p_max_bytes;
  end loop;
  if found then
    return query select t, cardinality(v_ids) = p_limit or v_bytes >= p_max_bytes from _lease_tasks(v_ids, p_lease) t;
  end if;
end $$;

-- Applies one worker action, such as 'complete' or 'extend', to each claim (a task ID with
-- a lease token). Returns one row per claim, in input order. The claims must be distinct.
-- status is 'updated', 'not_found', 'not_open' (the lease token is stale) or 'locked' (the
-- caller must retry).
create or replace function _update_claims(p_id bigint[], p_channel text[], p_group text[], p_token text[],
  p_action text[], p_duration interval[], p_error text[])
returns table (status text, state text, due timestamptz)
language plpgsql volatile security definer set search_path from current
  set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
declare
  v_ignored pg_catalog.text := _pin_settings(500);
  v_now     pg_catalog.timestamptz := clock_timestamp();
  v_locked  bigint[];
  v_ids     bigint[];
  v_states  pg_catalog.text[];
  v_dues    pg_catalog.timestamptz[];
  v_index   int;
begin
  -- Lock the tasks. v_locked[i] is p_id[i] if the lock was acquired. It is null if another
  -- transaction holds the lock, or if no task matches the ID, group and lease token. p_id
  -- can contain a task several times with different tokens. Only one token can be current,
  -- so the IDs in v_locked are unique.
  v_locked := array(
    select (select t.id from tasks t
             where t.id = u.id and t.channel = u.channel and t.group_name = u.group_name
               and t.lease_token::text = u.token
               for no key update skip locked)
      from unnest(p_id, p_channel, p_group, p_token) u(id, channel, group_name, token));

  -- Find each task's arguments with array_position instead of joining to the argument
  -- arrays. With stale statistics, a join could scan the whole tasks table.
  with updated as (
    update tasks t set (state, due, finished, attempt, lease_token, last_error) = (
      select s.state,
             case when s.state in ('completed', 'dead') then t.due
                  when u.action = 'release' then v_now
                  when u.action = 'fail'
                    then v_now + make_interval(secs => least(2 ^ (t.attempt - 1), 3600) * (1 + random() / 4))
                  else v_now + p_duration[u.i] end,
             case when s.state in ('completed', 'dead') then v_now end,
             case when u.action = 'release' then greatest(t.attempt - 1, 0) else t.attempt end,
             case when u.action = 'extend' then t.lease_token end,
             case when u.action in ('complete', 'extend', 'release') then t.last_error else p_error[u.i] end
        from (select a.i, p_action[a.i] as action
                from (select array_position(v_locked, t.id) as i offset 0) a offset 0) u,
             lateral (select case when u.action = 'complete' then 'completed'
                                  when u.action = 'extend' then 'running'
                                  when u.action = 'release' then 'waiting'
                                  when u.action = 'fail_permanently' or t.attempt >= t.max_attempts then 'dead'
                                  else 'waiting' end as state) s)
     where t.id = any (v_locked) returning t.id, t.state, t.due)
  select array_agg(u.id), array_agg(u.state), array_agg(u.due) into v_ids, v_states, v_dues from updated u;
  -- A worker that repeats an update learns from 'not_open' that its first attempt committed.
  if v_ids is null then perform _await_replication(); end if;

  for i in 1 .. cardinality(p_id) loop
    v_index := array_position(v_ids, v_locked[i]);
    if v_index is not null then
      status := 'updated';
      state := v_states[v_index];
      due := v_dues[v_index];
    else
      select case when t.lease_token::text = p_token[i] then 'locked' else 'not_open' end, t.state, t.due
        into status, state, due
        from tasks t where t.id = p_id[i] and t.channel = p_channel[i] and t.group_name = p_group[i];
      status := coalesce(status, 'not_found');
    end if;
    return next;
  end loop;
end $$;

-- Claims, requeues or cancels one task. It returns no row for an unknown task, and
-- "changed" is false if the action is not allowed in the task's current state. It raises
-- lock_not_available (55P03) if the task or its unique key is locked, and unique_violation
-- (23505) if an unfinished task has the same unique key. See _claim_tasks for p_expiry_deadline.
create or replace function _change_task(p_id bigint, p_action text, p_lease interval, p_expiry_deadline timestamptz)
returns table (task tasks, changed boolean)
language plpgsql volatile security definer set search_path from current
  set plan_cache_mode = force_generic_plan set enable_seqscan = off set enable_bitmapscan = off set jit = off as $$
declare
  v_ignored pg_catalog.text := _pin_settings(1);
  v_now     pg_catalog.timestamptz := clock_timestamp();
begin
  select * into task from tasks t where t.id = p_id for update nowait;
  if not found then return; end if;
  changed := true;
  if p_action = 'claim'
     and (task.state = 'waiting' or task.state = 'running' and task.due <= v_now and v_now < p_expiry_deadline) then
    select * into task from _lease_tasks(array[p_id], p_lease);
  elsif p_action = 'requeue' and task.state in ('dead', 'canceled') then
    update tasks t set state = 'waiting', attempt = 0, due = v_now, finished = null
     where t.id = p_id returning * into task;
  elsif p_action = 'cancel' and task.state in ('waiting', 'running', 'dead') then
    update tasks t set state = 'canceled', lease_token = null, finished = v_now where t.id = p_id returning * into task;
  else
    changed := false;
  end if;
  return next;
end $$;

create or replace function _task_group(p_id bigint) returns table (channel text, group_name text)
language plpgsql stable security definer set search_path from current set enable_seqscan = off as $$
begin
  return query select t.channel, t.group_name from tasks t where t.id = p_id;
end $$;

-- Applications may write rows directly, so this trigger function rejects every row that a
-- replica could not claim or deliver. A trigger is cheaper than CHECK constraints, which
-- would be parsed again for each statement and evaluated on each claim and completion.
create or replace function _check_task() returns trigger
language plpgsql volatile security definer set search_path from current as $$
declare
  v_problem pg_catalog.text;
begin
  if tg_relid <> 'tasks'::regclass then perform _raise_wrong_table(); end if;
  v_problem := case
    when octet_length(new.channel) > 255 or new.channel ~ E'^$|[\\x01-\\x1f\\x7f-\\x9f]'
      then 'channel must be 1 to 255 bytes without control characters'
    when starts_with(new.channel, 'fanfare.') then 'channel must not begin with "fanfare.", which is reserved'
    when octet_length(new.group_name) > 255 or new.group_name ~ E'^$|[\\x01-\\x1f\\x7f-\\x9f]'
      then 'group_name must be 1 to 255 bytes without control characters'
    when octet_length(new.unique_key) > 255 or new.unique_key ~ E'^$|[\\x01-\\x1f\\x7f-\\x9f]'
      then 'unique_key must be 1 to 255 bytes without control characters'
    when new.release_key_on_claim and new.unique_key is null
      then 'release_key_on_claim must not be set without a unique key'
    when octet_length(new.content_type) > 255 or new.content_type ~ E'[\\x01-\\x1f\\x7f-\\x9f]'
      then 'content_type must be 0 to 255 bytes without control characters'
    when octet_length(new.payload) > 4194304 then 'payload must be at most 4 MiB'
    when octet_length(new.last_error) > 4096 then 'last_error must be at most 4 KiB'
    when jsonb_typeof(new.headers) <> 'object' or new.headers @@ 'strict $.*.type() != "string"'
       or _header_bytes(new.headers) > 8192
      then 'headers must be an object of strings, with at most 8 KiB of names and values'
    when new.headers @@ 'strict $.keyvalue().key starts with "fanfare."'
      then 'names in headers must not begin with "fanfare.", which is reserved'
    when new.created not between '1970-01-01Z' and '9999-01-01Z' then 'created must be in the years 1970 to 9998'
    when new.due not between '1970-01-01Z' and '9999-01-01Z' then 'due must be in the years 1970 to 9998'
    when new.finished not between '1970-01-01Z' and '9999-01-01Z' then 'finished must be in the years 1970 to 9998'
    when new.attempt < 0 then 'attempt must not be negative'
    when new.max_attempts not between 1 and 1000 then 'max_attempts must be 1 to 1000'
    when new.state <> all (case when new.finished is null then '{waiting,running}'::text[]
                                else '{completed,dead,canceled}' end)
      then 'state must be waiting or running or, if finished is set, completed, dead or canceled'
  end;
  if v_problem is not null then
    raise exception using errcode = '23514', message = 'fanfare: ' || v_problem;
  end if;
  return new;
end $$;

-- Restricts a role that can insert but not update tasks to the rows that enqueue could store. A
-- chosen ID would make a later enqueue fail, and an oversized payload could exceed a worker's
-- message size limit. Roles that can update tasks are exempt, because _enqueue_tasks and
-- data-only restores set IDs.
create or replace function _check_new_task() returns trigger
language plpgsql volatile security definer set search_path from current as $$
declare
  v_max_bytes int;
  v_last_id   bigint;
  v_problem   pg_catalog.text;
begin
  if tg_relid <> 'tasks'::regclass then perform _raise_wrong_table(); end if;
  v_max_bytes := (select bytes from _max_frame_bytes());
  begin
    v_last_id := currval('task_ids');
  exception when object_not_in_prerequisite_state then -- the session has generated no ID
  end;
  v_problem := case
    when new.id is distinct from v_last_id then 'id must not be set'
    when new.state <> 'waiting' then 'state must not be set'
    when new.attempt <> 0 then 'attempt must not be set'
    when new.lease_token is not null then 'lease_token must not be set'
    when new.last_error <> '' then 'last_error must not be set'
    when octet_length(new.payload) > v_max_bytes then format('payload must be at most %s bytes', v_max_bytes)
  end;
  if v_problem is not null then
    raise exception using errcode = '23514', message = 'fanfare: ' || v_problem;
  end if;
  return new;
end $$;

-- The update trigger skips updates that change the lease token. Those updates come from
-- operations such as claiming or completing a task, which always write valid rows.
do $$ begin
  if not exists (select from pg_trigger where tgrelid = 'tasks'::regclass and tgname = 'fanfare_check_insert') then
    create trigger fanfare_check_insert before insert on tasks for each row execute function _check_task();
  end if;
  if not exists (select from pg_trigger where tgrelid = 'tasks'::regclass and tgname = 'fanfare_check_new') then
    -- Unlike the function, the WHEN condition runs as the inserting role.
    create trigger fanfare_check_new before insert on tasks for each row
      when (not has_table_privilege('tasks'::regclass, 'update')) execute function _check_new_task();
  end if;
  if not exists (select from pg_trigger where tgrelid = 'tasks'::regclass and tgname = 'fanfare_check_update') then
    create trigger fanfare_check_update after update on tasks for each row
      when (new.lease_token is not distinct from old.lease_token) execute function _check_task();
  end if;
end $$;
