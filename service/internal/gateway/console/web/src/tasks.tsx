// The view of task groups, retrying tasks and dead tasks (tasks that failed and will not be retried).
import type { ComponentChildren } from 'preact';
import { useState } from 'preact/hooks';
import { errorMessage, post, token, tokenPrompt } from './api';
import { Command, Notice, Pagination } from './components';
import { formatAgo, formatCount, formatDuration, pluralize } from './format';
import { formatPreview } from './payload';
import { connectionError, serverNow } from './replica';
import { link, route } from './route';
import { useSlowQuery } from './slow-query';
import { StreamText, Text } from './text';

const states = [
  ['waiting', 'Waiting'],
  ['running', 'Running'],
  ['retrying', 'Retrying'], // also counted as waiting or running
  ['completed', 'Completed'],
  ['dead', 'Dead'],
  ['canceled', 'Canceled'],
] as const;

interface GroupStats extends Record<(typeof states)[number][0], string> {
  channel: string;
  group: string;
  oldest_waiting_id: string;
  /** A duration in seconds, such as "1.5s". */
  oldest_waiting_age?: string;
}

interface Task {
  id: string;
  channel: string;
  group: string;
  /** The payload, if it is UTF-8. Otherwise payload_base64 is set. */
  payload?: string;
  payload_base64?: string;
  state: string;
  attempt: number;
  max_attempts: number;
  due: string;
  last_error: string;
  finished: string;
}

const pageSize = 25;

export function TasksView() {
  const channel = route.value.query.get('channel') ?? '';
  const group = route.value.query.get('group') ?? '';
  const [requeueResult, setRequeueResult] = useState<{ kind: 'good' | 'bad'; message: string }>();
  const requeue = async (taskId: string) => {
    try {
      await post('v1/tasks/requeue', { task_id: taskId });
      setRequeueResult({ kind: 'good', message: `Task ${taskId} was requeued.` });
    } catch (err) {
      setRequeueResult({ kind: 'bad', message: `Could not requeue task ${taskId}: ${errorMessage(err)}` });
    }
  };
  const groupLabel = group !== '' && (
    <small>
      in <StreamText channel={channel} scope={group} />
    </small>
  );
  return (
    <>
      <section class="panel" aria-labelledby="groups-title">
        <h2 id="groups-title">Task groups</h2>
        <PagedList<{ groups: GroupStats[] }> key={token.value} path="v1/task-groups" refreshKey={requeueResult}>
          {({ groups }) =>
            groups.length > 0 ? (
              <GroupTable groups={groups} />
            ) : (
              <Command label="No tasks found. Enqueue one:" text="fanfare task enqueue email receipts --data hello" />
            )
          }
        </PagedList>
      </section>
      <section class="panel" aria-labelledby="retrying-title">
        <h2 id="retrying-title">Retrying tasks {groupLabel}</h2>
        <PagedList<{ tasks: Task[] }>
          key={`${token.value}\0${channel}\0${group}`}
          path="v1/tasks"
          query={{ channel, group, retrying: 'true' }}
          refreshKey={requeueResult}
        >
          {({ tasks }) =>
            tasks.length > 0 ? (
              <ul class="dead-tasks">
                {tasks.map((task) => (
                  <FailedTask key={task.id} task={task} summary={retrySummary(task)} />
                ))}
              </ul>
            ) : (
              <p class="empty">No retrying tasks.</p>
            )
          }
        </PagedList>
      </section>
      <section class="panel" aria-labelledby="dead-title">
        <div class="panel-head">
          <h2 id="dead-title">Dead tasks {groupLabel}</h2>
          {(channel !== '' || group !== '') && (
            <a class="button small" href={link('tasks')}>
              Show all groups
            </a>
          )}
        </div>
        {requeueResult && (
          <Notice kind={requeueResult.kind}>
            <Text value={requeueResult.message} />
          </Notice>
        )}
        <PagedList<{ tasks: Task[] }>
          key={`${token.value}\0${channel}\0${group}`}
          path="v1/tasks"
          query={{ channel, group, state: 'TASK_STATE_DEAD' }}
          refreshKey={requeueResult}
        >
          {({ tasks }) =>
            tasks.length > 0 ? (
              <ul class="dead-tasks">
                {tasks.map((task) => (
                  <DeadTask key={task.id} task={task} onRequeue={requeue} />
                ))}
              </ul>
            ) : (
              <p class="empty">No dead tasks.</p>
            )
          }
        </PagedList>
      </section>
    </>
  );
}

/** Polls one page of a list RPC. Change the component's key when the query changes. */
function PagedList<T>(props: {
  path: string;
  query?: Record<string, string>;
  /** The page reloads when this value changes. */
  refreshKey: unknown;
  children: (page: T) => ComponentChildren;
}) {
  type Page = T & { next_page_token: string };
  const [pageTokens, setPageTokens] = useState<string[]>([]);
  const query = { ...props.query, page_size: pageSize, page_token: pageTokens.at(-1) };
  const { data: page, error, clear } = useSlowQuery<Page>(props.path, query, [query.page_token, props.refreshKey]);
  const changePage = (tokens: string[]) => {
    clear();
    setPageTokens(tokens);
  };

  if (tokenPrompt.value !== '') {
    return <p class="empty">Sign in to see the tasks.</p>;
  }
  return (
    <>
      {error !== '' && connectionError.value === '' && (
        <Notice kind="bad">
          Could not list tasks: <Text value={error} />
        </Notice>
      )}
      {page ? props.children(page) : error === '' && <p class="empty">Loading tasks…</p>}
      <Pagination tokens={pageTokens} next={page?.next_page_token ?? ''} onChange={changePage} />
    </>
  );
}

function GroupTable({ groups }: { groups: GroupStats[] }) {
  return (
    <table class="streams groups">
      <thead>
        <tr>
          <th scope="col">Group</th>
          {states.map(([, label]) => (
            <th scope="col" class="number">
              {label}
            </th>
          ))}
          <th scope="col" class="number">
            Oldest waiting
          </th>
        </tr>
      </thead>
      <tbody>
        {groups.map(({ channel, group, oldest_waiting_id, oldest_waiting_age = '0s', ...counts }) => (
          <tr key={`${channel}\0${group}`}>
            <th scope="row">
              <a href={link('tasks', { channel, group })} title="Show this group's retrying and dead tasks">
                <StreamText channel={channel} scope={group} />
              </a>
            </th>
            {states.map(([state, label]) => (
              <td
                class={`number ${(state === 'dead' || state === 'retrying') && counts[state] !== '0' ? 'task-error' : ''}`}
                data-label={label}
              >
                {formatCount(BigInt(counts[state]))}
              </td>
            ))}
            <td class="number" data-label="Oldest waiting">
              {oldest_waiting_id === '0'
                ? '–'
                : `${formatDuration(parseFloat(oldest_waiting_age) * 1000)} (task ${oldest_waiting_id})`}
            </td>
          </tr>
        ))}
      </tbody>
    </table>
  );
}

function DeadTask({ task, onRequeue }: { task: Task; onRequeue: (id: string) => Promise<void> }) {
  const [busy, setBusy] = useState(false);
  const requeue = async () => {
    setBusy(true);
    await onRequeue(task.id);
    setBusy(false);
  };
  const summary = `Failed ${formatAgo(task.finished, serverNow())} after ${pluralize(task.attempt, 'attempt')}`;
  return (
    <FailedTask task={task} summary={summary}>
      <button type="button" class="small" aria-label={`Requeue task ${task.id}`} disabled={busy} onClick={requeue}>
        Requeue
      </button>
    </FailedTask>
  );
}

function retrySummary(task: Task): string {
  if (task.state === 'TASK_STATE_RUNNING') {
    return `Failed ${task.attempt - 1} of ${task.max_attempts} attempts; running again`;
  }
  const wait = Date.parse(task.due) - serverNow();
  const next = wait > 0 ? `next attempt in ${formatDuration(wait)}` : 'waiting for a worker';
  return `Failed ${task.attempt} of ${task.max_attempts} attempts; ${next}`;
}

function FailedTask({ task, summary, children }: { task: Task; summary: string; children?: ComponentChildren }) {
  // The preview needs only the start of the payload.
  const preview = formatPreview(
    task.payload_base64 === undefined
      ? new TextEncoder().encode(task.payload?.slice(0, 1024))
      : Uint8Array.from(atob(task.payload_base64.slice(0, 1024)), (c) => c.charCodeAt(0)),
  );
  return (
    <li>
      <div class="panel-head">
        <div>
          <b>Task {task.id}</b> in <StreamText channel={task.channel} scope={task.group} />
          <small>{summary}</small>
        </div>
        {children}
      </div>
      <pre class="task-error">
        <Text value={task.last_error || 'No error message'} unescapedChars={'\n\t'} />
      </pre>
      <code>
        <Text value={preview.text} />
        {preview.truncated && '…'}
      </code>
    </li>
  );
}
