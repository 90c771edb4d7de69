// The view of task groups, retrying tasks and dead tasks (tasks that failed and will not be retried).
import type { ComponentChildren } from 'preact';
import { useState } from 'preact/hooks';
import { failureMessage, get, post } from './api';
import { RowButton } from './clicks';
import { serverNow } from './clock';
import { CliCommand } from './commands';
import { EmptyPage, Notice, Pagination, usePages, type Pages } from './components';
import { formatAgo, formatCount, formatDuration, pluralize } from './format';
import { formatPreview, payloadBytes, type EncodedPayload } from './payload';
import { QueryStatus, slowInterval, useQuery, type Query } from './query';
import { link, route } from './route';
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

interface Task extends EncodedPayload {
  id: string;
  channel: string;
  group: string;
  state: string;
  attempt: number;
  max_attempts: number;
  due: string;
  last_error: string;
  finished: string;
}

const pageSize = 25;

interface PagedList<T> {
  query: Query<T & { next_page_token: string }>;
  pages: Pages;
}

/** Polls one page of a list RPC. */
function usePagedList<T>(path: string, filter: Record<string, string> = {}): PagedList<T> {
  const pages = usePages(Object.values(filter));
  const query = useQuery(
    (signal) =>
      get<T & { next_page_token: string }>(path, { ...filter, page_size: pageSize, page_token: pages.token }, signal),
    [...Object.values(filter), pages.token],
    slowInterval,
  );
  return { query, pages };
}

function ListPage<T>({
  list: { query, pages },
  children,
}: {
  list: PagedList<T>;
  children: (page: T) => ComponentChildren;
}) {
  return (
    <>
      <QueryStatus query={query} subject="the tasks" />
      {query.data && children(query.data)}
      <Pagination pages={pages} next={query.data?.next_page_token ?? ''} />
    </>
  );
}

export function TasksView() {
  const channel = route.value.query.get('channel') ?? '';
  const group = route.value.query.get('group') ?? '';
  const groups = usePagedList<{ groups: GroupStats[] }>('v1/task-groups');
  const retrying = usePagedList<{ tasks: Task[] }>('v1/tasks', { channel, group, retrying: 'true' });
  const dead = usePagedList<{ tasks: Task[] }>('v1/tasks', { channel, group, state: 'TASK_STATE_DEAD' });
  const refresh = () => [groups, dead].forEach((list) => list.query.refresh());
  const groupLabel = group !== '' && (
    <small>
      in <StreamText channel={channel} scope={group} />
    </small>
  );
  return (
    <>
      <section class="panel" aria-labelledby="groups-title">
        <h2 id="groups-title">Task groups</h2>
        <ListPage list={groups}>
          {(page) =>
            page.groups.length > 0 ? (
              <GroupTable groups={page.groups} />
            ) : (
              <>
                <EmptyPage pages={groups.pages}>No tasks found.</EmptyPage>
                <CliCommand label="Enqueue a task" args="task enqueue email receipts --data hello" />
              </>
            )
          }
        </ListPage>
      </section>
      <section class="panel" aria-labelledby="retrying-title">
        <h2 id="retrying-title">Retrying tasks {groupLabel}</h2>
        <ListPage list={retrying}>
          {({ tasks }) =>
            tasks.length > 0 ? (
              <ul class="dead-tasks">
                {tasks.map((task) => (
                  <FailedTask key={task.id} task={task} summary={retrySummary(task)} />
                ))}
              </ul>
            ) : (
              <EmptyPage pages={retrying.pages}>No retrying tasks.</EmptyPage>
            )
          }
        </ListPage>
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
        <ListPage list={dead}>
          {({ tasks }) => (
            <>
              <DeadTasks key={dead.query} tasks={tasks} onChange={refresh} />
              {tasks.length === 0 && <EmptyPage pages={dead.pages}>No dead tasks.</EmptyPage>}
            </>
          )}
        </ListPage>
      </section>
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

/**
 * A task that the user has tried to requeue keeps its row, so that the outcome stays in view and no
 * other row slides under the pointer.
 */
function DeadTasks({ tasks, onChange }: { tasks: Task[]; onChange: () => void }) {
  const [kept, setKept] = useState<Task[]>([]);
  const rows = [...new Map([...kept, ...tasks].map((task) => [task.id, task])).values()];
  rows.sort((a, b) => Number(BigInt(a.id) - BigInt(b.id)));
  return rows.length === 0 ? null : (
    <ul class="dead-tasks">
      {rows.map((task) => (
        // A task that dies again gets a new row.
        <DeadTask
          key={`${task.id} ${task.finished}`}
          task={task}
          stillDead={tasks.includes(task)}
          onStart={() => setKept((others) => [...others, task])}
          onDone={onChange}
        />
      ))}
    </ul>
  );
}

function DeadTask(props: { task: Task; stillDead: boolean; onStart: () => void; onDone: () => void }) {
  const { task } = props;
  const [label, setLabel] = useState<'Requeue' | 'Requeuing…' | 'Requeued'>('Requeue');
  const [error, setError] = useState('');
  const requeue = async () => {
    props.onStart();
    setLabel('Requeuing…');
    setError('');
    try {
      await post('v1/tasks/requeue', { task_id: task.id });
      setLabel('Requeued');
    } catch (err) {
      setLabel('Requeue');
      setError(failureMessage(`requeue task ${task.id}`, err));
    }
    props.onDone();
  };
  const summary = `Failed ${formatAgo(task.finished, serverNow())} after ${pluralize(task.attempt, 'attempt')}`;
  const text = label === 'Requeue' && !props.stillDead ? 'No longer dead' : label;
  const button = (
    <RowButton
      label={text === 'Requeue' ? `Requeue task ${task.id}` : `Task ${task.id}: ${text}`}
      disabled={text !== 'Requeue'}
      onClick={requeue}
    >
      <span aria-live="polite">{text}</span>
    </RowButton>
  );
  return (
    <FailedTask task={task} summary={summary} action={button}>
      {error !== '' && (
        <Notice kind="bad" reveal>
          <Text value={error} />
        </Notice>
      )}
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

function FailedTask(props: { task: Task; summary: string; action?: ComponentChildren; children?: ComponentChildren }) {
  const { task, summary, action, children } = props;
  const preview = formatPreview(payloadBytes(task, 1024)); // the preview needs only the start
  return (
    <li>
      <div class="panel-head">
        <div>
          <b>Task {task.id}</b> in <StreamText channel={task.channel} scope={task.group} />
          <small>{summary}</small>
        </div>
        {action}
      </div>
      {children}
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
