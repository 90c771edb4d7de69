// The welcome screen, which the console shows while the server has no streams.
import { CliCommand, CurlCommand } from './commands';
import { PublishForm } from './publish';
import { navigate, streamLink } from './route';
import { token } from './session';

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
        <CliCommand label="Subscribe with the CLI" args="subscribe chat/messages lobby" />
        <CurlCommand label="Subscribe with curl" path="v1/events" query={exampleStream} args="-N" />
        <CliCommand label="Publish with the CLI" args="publish chat/messages lobby --data 'hello, world'" />
        <CurlCommand label="Publish with curl" path="v1/events" query={exampleStream} args="-d 'hello, world'" />
      </section>
    </div>
  );
}
