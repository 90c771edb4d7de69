-- The task functions that applications call.

-- Enqueues a task in the caller's transaction and returns the task's ID. If the group already
-- has an unfinished task with the same unique key, returns that task's ID with duplicate set, and
-- that task cannot be claimed until the transaction ends. A repeated idempotency key returns the ID
-- that it returned before, with duplicate set, whatever has become of that task.
--
-- Errors: 22023 invalid argument, FN001 idempotency key conflict.
create or replace function enqueue_bytes(channel text, group_name text, payload bytea, content_type text default '',
  headers jsonb default null, delay interval default '0', max_attempts int default 10, unique_key text default null,
  release_key_on_claim boolean default false, notify boolean default true, idempotency_key text default null,
  out task_id bigint, out duplicate boolean)
language plpgsql volatile security definer set search_path from current as $$
#variable_conflict use_column
declare
  v_now     pg_catalog.timestamptz := clock_timestamp();
  v_seconds numeric := coalesce(extract(epoch from delay), 0);
  v_due     pg_catalog.timestamptz;
  v_hash    pg_catalog.uuid := _task_key_hash(channel collate "C", group_name, idempotency_key);
begin
  perform _check_frame(channel collate "C", '', payload, content_type, '', headers, idempotency_key),
          _check_text('group_name', group_name, 1, 255), _check_text('unique_key', coalesce(unique_key, ''), 0, 255);
  if v_seconds not between 0 and 365 * 86400 then
    raise exception using errcode = '22023', message = format('fanfare: delay is %s, it must be 0 to 365 days', delay);
  end if;
  if max_attempts not between 1 and 1000 then
    raise exception using errcode = '22023',
      message = format('fanfare: max_attempts is %s, it must be 1 to 1000', max_attempts);
  end if;
  if release_key_on_claim and coalesce(octet_length(unique_key), 0) = 0 then
    raise exception using errcode = '22023', message = 'fanfare: release_key_on_claim requires a unique key';
  end if;
  if v_hash is not null then
    task_id := _reserve_task_key(v_hash, _digest(payload, content_type collate "C", '', headers::text, false), v_now);
    duplicate := task_id is not null;
    if duplicate then return; end if;
  end if;
  -- If the insert conflicts on the unique key, look up the existing task. That task may finish
  -- or release its key before the lookup, in which case the loop retries the insert.
  loop
    insert into tasks (channel, group_name, payload, content_type, headers, created, due, max_attempts,
                       unique_key, release_key_on_claim)
    values (channel, group_name, payload, content_type, nullif(headers, '{}'), v_now,
      v_now + make_interval(secs => v_seconds), coalesce(max_attempts, 10), nullif(unique_key collate "C", ''),
      coalesce(release_key_on_claim, false))
    on conflict (channel, group_name, unique_key) where unique_key is not null and finished is null do nothing
    returning id, due into task_id, v_due;
    duplicate := not found;
    exit when found;
    select t.id, t.due into task_id, v_due from _lock_task_by_key(channel collate "C", group_name, unique_key) t;
    exit when task_id is not null;
  end loop;
  if v_hash is not null then perform _assign_task_key(v_hash, task_id); end if;
  -- A duplicate needs a notification too, because claims skip the task while it is locked.
  if notify is not false and v_due <= clock_timestamp() then
    perform _wake('_tasks', group_name);
  end if;
end $$;

create or replace function enqueue(channel text, group_name text, payload text, content_type text default '',
  headers jsonb default null, delay interval default '0', max_attempts int default 10, unique_key text default null,
  release_key_on_claim boolean default false, notify boolean default true, idempotency_key text default null,
  out task_id bigint, out duplicate boolean)
language plpgsql volatile security definer set search_path from current as $$
begin
  select * into task_id, duplicate
    from enqueue_bytes(channel, group_name, convert_to(payload, 'UTF8'), content_type, headers, delay, max_attempts,
                       unique_key, release_key_on_claim, notify, idempotency_key);
end $$;

create or replace function enqueue_json(channel text, group_name text, payload jsonb,
  content_type text default 'application/json', headers jsonb default null, delay interval default '0',
  max_attempts int default 10, unique_key text default null, release_key_on_claim boolean default false,
  notify boolean default true, idempotency_key text default null,
  out task_id bigint, out duplicate boolean)
language plpgsql volatile security definer set search_path from current as $$
begin
  select * into task_id, duplicate
    from enqueue_bytes(channel, group_name, convert_to(payload::text, 'UTF8'), content_type, headers, delay,
                       max_attempts, unique_key, release_key_on_claim, notify, idempotency_key);
end $$;

-- Completes a task in the caller's transaction. Raises SQLSTATE FN006 if the lease token is
-- stale or the task does not exist. Raising an error ensures that the transaction's other
-- changes roll back.
create or replace function complete_task(task_id bigint, lease_token text) returns void
language plpgsql volatile security definer set search_path from current set enable_seqscan = off as $$
begin
  if task_id is null or lease_token is null then
    raise exception using errcode = '22023', message = 'fanfare: task_id and lease_token must not be null';
  end if;
  update tasks t set state = 'completed', lease_token = null, finished = clock_timestamp()
   where t.id = task_id and t.lease_token::text = complete_task.lease_token collate "C";
  if not found then
    raise exception using errcode = 'FN006', message = format('fanfare: TASK_NOT_OPEN: task %s %s', task_id, coalesce(
      (select case t.state when 'running' then 'is leased to another worker' else 'is ' || t.state end from tasks t
        where t.id = task_id), 'does not exist'));
  end if;
end $$;
