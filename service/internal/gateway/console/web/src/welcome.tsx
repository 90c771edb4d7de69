// The welcome screen, which the console shows while the server has no streams.
import { apiUrl, token } from './api';
import { Command } from './components';
import { PublishForm } from './publish';
import { navigate, streamLink } from './route';

const exampleStream = { channel: 'chat/messages', scope: 'lobby' };

export function Welcome() {
  return (
    <div class="welcome">
      <section class="panel">
        <h2>{token.value === '' ? 'No streams yet' : 'No streams yet, or none visible to your token'}</h2>
        <p>
          Publish a frame to create your first stream. A stream is identified by a <b>channel</b>, such as chat
          messages, and a <b>scope</b>, such as one room.
        </p>
        <PublishForm
          stream={exampleStream}
          text="hello, world"
          collapsed
          onPublished={(name) => navigate(streamLink(name))}
        />
      </section>
      <section class="panel">
        <h2>Or use a terminal</h2>
        <p>Subscribe in one terminal and publish from another. The stream will appear on this page.</p>
        <Command label="Subscribe with the CLI" text="fanfare subscribe chat/messages lobby" />
        <Command label="Subscribe with curl" text={`curl -N '${apiUrl('v1/events', { ...exampleStream })}'`} />
        <Command label="Publish with the CLI" text="fanfare publish chat/messages lobby --data 'hello, world'" />
        <Command
          label="Publish with curl"
          text={`curl '${apiUrl('v1/events', { ...exampleStream })}' -d 'hello, world'`}
        />
      </section>
    </div>
  );
}
