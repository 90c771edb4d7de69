package pgbacklog

import (
	"context"
	"crypto/hmac"
	"crypto/sha256"
	"errors"
	"fmt"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgconn"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/backlog/pgbacklog/pgtest"
	"github.com/fanfare-io/fanfare/listener"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func ephemeral(p backlog.Publication) backlog.Publication {
	p.Ephemeral = true
	return p
}

// listen returns a connection that listens on the store's notify channel.
func listen(t *testing.T, s *Store, url string) *pgx.Conn {
	t.Helper()
	conn := pgtest.Dial(t, url)
	pgtest.Listen(t, conn, "")
	return conn
}

// readAnnouncements reads n announcements and validates the NOTIFY payloads (envelopes)
// that carry them. See listener.Envelope for the format.
func readAnnouncements(t *testing.T, conn *pgx.Conn, n int) []backlog.Announcement {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), testenv.Timeout)
	defer cancel()
	var all []backlog.Announcement
	var assembler entryAssembler
	for len(all) < n || assembler.nextPart != 0 {
		notification, err := conn.WaitForNotification(ctx)
		require.NoError(t, err)
		assert.LessOrEqual(t, len(notification.Payload), 7999, "NOTIFY payloads must be shorter than 8000 bytes")
		headerLine, entries, _ := strings.Cut(notification.Payload, "\n")
		for _, entry := range strings.Split(entries, "\n") {
			if strings.HasPrefix(entry, "S\t") {
				assert.Equal(t, entries, entry, "a part of a split entry must be alone in its notification")
			}
			entry, err = assembler.addPart(headerLine, entry)
			require.NoError(t, err)
			if entry == "" {
				continue
			}
			e, err := decodeEntry(notification.PID, headerLine, entry)
			require.NoError(t, err, entry)
			require.Len(t, e.Announcements, 1, entry)
			all = append(all, e.Announcements...)
		}
	}
	assert.LessOrEqual(t, len(all), n)
	return all
}

// decodeEntry decodes an envelope that holds only the given entry. The original digest does
// not match that envelope, so decodeEntry signs it with an empty key.
func decodeEntry(pid uint32, headerLine, entry string) (listener.Envelope, error) {
	fields := strings.SplitN(headerLine, "\t", 4) // version, key ID, digest and the rest
	beforeDigest, afterDigest := fields[0]+"\t0\t", fields[3]+"\n"+entry
	mac := hmac.New(sha256.New, nil)
	_, _ = mac.Write([]byte(beforeDigest + afterDigest)) // a hash never fails
	authenticator := listener.NewAuthenticator()
	authenticator.SetKeys([]listener.Key{{ID: 0}})
	return authenticator.Open(listener.Notification{PID: pid, Payload: fmt.Sprintf("%s%x\t%s", beforeDigest, mac.Sum(nil), afterDigest)}, nil)
}

// entryAssembler reassembles an entry (an encoded announcement) that was split across
// several notifications. It checks the format more strictly than the listener does.
type entryAssembler struct {
	transaction         string // backend PID and transaction ID
	id, nextPart, parts int
	text                string
}

// addPart returns the complete entry, or "" if more parts are expected. An entry that was
// not split is returned unchanged.
//
// headerLine is the envelope's first line. Its last three fields are the backend PID, the
// transaction ID and the envelope's index within the transaction.
//
// A part has five fields: the letter S, an ID, the part number, the number of parts and up
// to 7500 bytes of text. The ID is the index of the envelope that holds the first part.
func (s *entryAssembler) addPart(headerLine, entry string) (string, error) {
	fields := strings.SplitN(entry, "\t", 5)
	if fields[0] != "S" {
		if s.nextPart != 0 {
			return "", fmt.Errorf("got %.100q, want part %d of %d", entry, s.nextPart, s.parts)
		}
		return entry, nil
	}
	header := strings.Split(headerLine, "\t")
	transaction := strings.Join(header[4:6], " ")
	var numbers []int
	for _, f := range append(slices.Clone(fields[1:4]), header[6]) {
		n, err := strconv.Atoi(f)
		if err != nil {
			return "", err
		}
		numbers = append(numbers, n)
	}
	id, part, parts, index := numbers[0], numbers[1], numbers[2], numbers[3]
	if s.nextPart == 0 {
		*s = entryAssembler{transaction: transaction, id: index, nextPart: 1, parts: parts}
	}
	if transaction != s.transaction || id != s.id || part != s.nextPart || parts != s.parts || parts < 2 || index != id+part-1 || len(fields[4]) > 7500 {
		return "", fmt.Errorf("invalid part of %d bytes (%.100q) in envelope %d; state %+v", len(fields[4]), entry, index, *s)
	}
	s.text += fields[4]
	s.nextPart++
	if part < parts {
		return "", nil
	}
	text := s.text
	*s = entryAssembler{}
	return text, nil
}

func serverOrigin(t *testing.T, url string) uint64 {
	t.Helper()
	return query[uint64](t, url, "select fanfare._current_origin()")
}

// An ephemeral announcement carries the content, stream epoch and head position.
func TestEphemeral_Announcement(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s := startStore(t, url)
	conn := listen(t, s, url)
	template := ephemeral(backlog.Publication{
		Stream: backlog.StreamName{Channel: "ü", Scope: "s\"'\\"}, ContentType: "a/b", EventType: "t", Headers: map[string]string{"k": "tab\t, line\n", "é": ""},
	})
	first, reopened := template, template
	reopened.Payload = []byte{0, 255, '\n', '\t'}
	require.Equal(t, backlog.Outcome{}, mustPublish(t, s, first))
	durable := template
	durable.Ephemeral = false
	position := mustPublish(t, s, durable).Position
	mustPublish(t, s, first)
	_, err := s.CloseStream(t.Context(), template.Stream, nil)
	require.NoError(t, err)
	mustPublish(t, s, reopened)
	all := readAnnouncements(t, conn, 5)
	firstEpoch, secondEpoch := all[0].StreamEpoch, all[4].StreamEpoch
	require.NotEqual(t, secondEpoch, firstEpoch)
	require.Equal(t, query[uint64](t, url, "select epoch from fanfare.streams"), secondEpoch)
	origin := serverOrigin(t, url)
	for i, want := range []backlog.Announcement{
		{StreamEpoch: firstEpoch, Frame: backlog.Frame{Position: backlog.Position{Epoch: firstEpoch ^ origin}, Payload: first.Payload}},
		{},
		{StreamEpoch: firstEpoch, Frame: backlog.Frame{Position: position, Payload: first.Payload}},
		{},
		{StreamEpoch: secondEpoch, Frame: backlog.Frame{Position: backlog.Position{Epoch: secondEpoch ^ origin}, Payload: reopened.Payload}},
	} {
		got, f := all[i], all[i].Frame
		if i%2 == 1 { // the announcements of the durable frame and of the close
			require.False(t, f.Ephemeral, "announcement %d", i)
			continue
		}
		require.Equal(t, backlog.AnnounceEphemeral, got.Kind, "announcement %d", i)
		require.True(t, f.Ephemeral, "announcement %d", i)
		require.Equal(t, origin, got.Origin, "announcement %d", i)
		require.Equal(t, want.StreamEpoch, got.StreamEpoch, "announcement %d", i)
		require.Equal(t, template.Stream, got.Stream, "announcement %d", i)
		require.Equal(t, want.Frame.Position, f.Position, "announcement %d", i)
		require.Equal(t, string(want.Frame.Payload), string(f.Payload), "announcement %d", i)
		require.Equal(t, "a/b", f.ContentType, "announcement %d", i)
		require.Equal(t, "t", f.EventType, "announcement %d", i)
		require.Len(t, f.Headers, 2, "announcement %d", i)
		require.Equal(t, template.Headers["k"], f.Headers["k"], "announcement %d", i)
		require.LessOrEqual(t, time.Since(f.Created).Abs(), time.Minute, "announcement %d", i)
	}
}

// A failover changes the server's origin, which is part of every position. An ephemeral
// frame must still use the origin under which the newest durable frame was written, so
// that its position matches the subscribers' position. The test simulates a failover by
// overwriting head_origin.
func TestEphemeral_KeepsHeadOrigin(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s := startStore(t, url)
	conn := listen(t, s, url)
	mustPublish(t, s, publication("s", "1"))
	execute(t, url, `update fanfare.streams set head_origin = 5`)
	_, err := s.PublishBatch(t.Context(), []backlog.Publication{ephemeral(publication("s", "x")), publication("s", "2"), ephemeral(publication("s", "y"))})
	require.NoError(t, err)
	execute(t, url, `update fanfare.streams set head_origin = 5`)
	mustPublish(t, s, ephemeral(publication("s", "z")))
	all, origin := readAnnouncements(t, conn, 5), serverOrigin(t, url)
	for i, want := range []backlog.Position{{Epoch: origin, Sequence: 1}, {Epoch: 5, Sequence: 1}, {Epoch: origin, Sequence: 2}, {Epoch: origin, Sequence: 2}, {Epoch: 5, Sequence: 2}} {
		want.Epoch ^= all[i].StreamEpoch
		require.Equal(t, want, all[i].Frame.Position, "announcement %d", i)
		require.Equal(t, origin, all[i].Origin, "announcement %d", i)
	}
}

// A large frame is split into parts that fit NOTIFY's byte limit, but never in the middle
// of a UTF-8 character. The test varies the scope's length so that the limit falls on each
// byte of a multibyte character in turn.
func TestEphemeral_SplitsLargeFrames(t *testing.T) {
	t.Parallel()
	url := newMigratedDatabase(t)
	s := startStore(t, url)
	conn := listen(t, s, url)
	var batch []backlog.Publication
	add := func(p backlog.Publication, size int) {
		p.Payload = make([]byte, size)
		for i := range p.Payload {
			p.Payload[i] = byte(i * (len(batch) + 1) / 3)
		}
		batch = append(batch, p)
	}
	longType := strings.Repeat("é|", 85) // 255 bytes
	for n := range 9 {
		add(ephemeral(publication(strings.Repeat("x", n), "")), n*1000)
		for _, character := range []string{"é", "€", "𝄞"} {
			p := ephemeral(publication(strings.Repeat("x", n), ""))
			p.ContentType, p.EventType = longType, longType
			p.Headers = map[string]string{"h": strings.Repeat(character, 8000/len(character))}
			add(p, n*1000)
		}
		add(publication("", ""), n*1000)
	}
	for n := range 60 { // sizes around the split threshold
		add(ephemeral(publication("edge", "")), 5840+n)
	}
	_, err := s.PublishBatch(t.Context(), batch)
	require.NoError(t, err)
	add(ephemeral(publication("largest", "")), s.MaxFrameBytes())
	mustPublish(t, s, batch[len(batch)-1])
	for i, a := range readAnnouncements(t, conn, len(batch)) {
		want := batch[i]
		require.Equal(t, want.Stream, a.Stream, "announcement %d", i)
		require.Equal(t, want.Ephemeral, a.Frame.Ephemeral, "announcement %d", i)
		if a.Kind == backlog.AnnouncePointer {
			continue
		}
		require.Equal(t, string(want.Payload), string(a.Frame.Payload), "announcement %d", i)
		require.Equal(t, want.ContentType, a.Frame.ContentType, "announcement %d", i)
		require.Equal(t, want.Headers["h"], a.Frame.Headers["h"], "announcement %d", i)
	}
}

// Publishers run concurrently, using single publishes, PublishBatch and the SQL
// functions. Each ephemeral frame must be announced at the stream's current head, and
// each publisher's frames must stay in order.
func TestEphemeral_OrderedWithDurableFrames(t *testing.T) {
	t.Parallel()
	const publishers, rounds = 12, 15
	url := newMigratedDatabase(t)
	stores := []*Store{startStore(t, url), startStore(t, url)}
	conn := listen(t, stores[0], url)
	applications := []*sqlPublisher{newSQLPublisher(t, url), newSQLPublisher(t, url)}
	frame := func(caller, i int) backlog.Publication {
		p := publication("s", fmt.Sprintf("%d %d", caller, i))
		p.Ephemeral = (caller+i)%2 == 0
		return p
	}
	err := publishConcurrently(t.Context(), publishers, rounds, func(ctx context.Context, caller, i int) error {
		s := stores[caller%2]
		switch {
		case caller < len(applications):
			return applications[caller].publish(ctx, time.Duration(i%4)*time.Millisecond, frame(caller, 2*i), frame(caller, 2*i+1))
		case caller < 5:
			_, err := s.PublishBatch(ctx, []backlog.Publication{frame(caller, 2*i), frame(caller, 2*i+1)})
			return err
		}
		first, second := submit(ctx, s, frame(caller, 2*i)), submit(ctx, s, frame(caller, 2*i+1))
		_, err := first.wait(t)
		_, err2 := second.wait(t)
		return errors.Join(err, err2)
	})
	require.NoError(t, err)
	next := make(map[string]int)
	var head uint64
	for i, a := range readAnnouncements(t, conn, publishers*rounds*2) {
		if !a.Frame.Ephemeral {
			head++
		}
		require.Equal(t, backlog.Position{Epoch: a.StreamEpoch ^ a.Origin, Sequence: head}, a.Frame.Position, "announcement %d", i)
		caller, number, _ := strings.Cut(string(a.Frame.Payload), " ")
		require.Equal(t, strconv.Itoa(next[caller]), number)
		next[caller]++
	}
	want := publishers * rounds
	require.Equal(t, want, int(head))
	require.Len(t, storedPayloads(t, conn, "s"), want)
}

// publish publishes frames in one transaction and waits for delay before committing.
func (p *sqlPublisher) publish(ctx context.Context, delay time.Duration, frames ...backlog.Publication) error {
	err := p.exec(ctx, "begin")
	for _, f := range frames {
		function := "publish"
		if f.Ephemeral {
			function = "publish_ephemeral"
		}
		err = errors.Join(err, p.exec(ctx, `select fanfare.`+function+`_bytes('c', $1, $2)`, f.Stream.Scope, f.Payload))
	}
	return errors.Join(err, p.exec(ctx, `select pg_sleep($1)`, delay.Seconds()), p.exec(ctx, "commit"))
}

// After a lost response, a batch is retried only if its durable frames have idempotency
// keys. With or without a retry, an ephemeral frame must be announced only once.
func TestEphemeral_ResponseLost(t *testing.T) {
	t.Parallel()
	s, proxy, url := startBehindProxy(t)
	admin, conn := pgtest.Dial(t, url), listen(t, s, url)
	publishAndLoseResponse := func(scope, key string, batch ...backlog.Publication) (done chan error) {
		t.Helper()
		done = make(chan error, 1)
		for i := range batch {
			batch[i].Stream.Scope = scope
		}
		durable := publication(scope, "durable in "+scope)
		batch = append(batch, withIdempotencyKey(durable, key))
		publishAndHoldResponse(t, proxy, admin, string(durable.Payload), func() {
			go func() {
				outcomes, err := s.PublishBatch(t.Context(), batch)
				if err == nil && (outcomes[0] != backlog.Outcome{} || outcomes[1].Position.Sequence != 1) {
					err = fmt.Errorf("unexpected outcomes %+v", outcomes)
				}
				done <- err
			}()
		})
		proxy.Cut()
		proxy.Restore()
		return done
	}
	ephemeralFrame := ephemeral(publication("", "ephemeral"))
	require.NoError(t, <-publishAndLoseResponse("keyed", "k", ephemeralFrame))
	require.ErrorIs(t, <-publishAndLoseResponse("keyless", "", ephemeralFrame), backlog.ErrOutcomeUnknown)
	publishEventually(t, s, publication("", "marker"))
	count := make(map[string]int)
	for _, a := range readAnnouncements(t, conn, 5) {
		count[string(a.Frame.Payload)+", scope="+a.Stream.Scope]++
	}
	for _, label := range []string{"ephemeral, scope=keyed", "durable in keyed, scope=keyed", "ephemeral, scope=keyless", "durable in keyless, scope=keyless", "marker, scope="} {
		require.Equal(t, 1, count[label], label)
	}
}

// dialAsEphemeralPublisher is like dialAsApp, but also grants the application role permission
// to publish ephemeral frames.
func dialAsEphemeralPublisher(t *testing.T, s *testStore) *pgx.Conn {
	t.Helper()
	app := dialAsApp(t, s)
	execute(t, s.url, "grant execute on function fanfare.publish_ephemeral to "+query[string](t, s.url, "select current_database() || '_app'"))
	return app
}

// requireAnnounced checks the next announcements, each written as "PAYLOAD SEQUENCE"
// with a leading ~ if it is ephemeral.
func requireAnnounced(t *testing.T, conn *pgx.Conn, want ...string) {
	t.Helper()
	var got []string
	for _, a := range readAnnouncements(t, conn, len(want)) {
		mark := ""
		if a.Frame.Ephemeral {
			mark = "~"
		}
		got = append(got, fmt.Sprintf("%s%s %d", mark, a.Frame.Payload, a.Frame.Position.Sequence))
	}
	assert.Equal(t, want, got)
}

func TestSQLPublishEphemeral_Transactional(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app, conn := dialAsEphemeralPublisher(t, s), listen(t, s.Store, s.url)
	call := func(statements ...string) {
		t.Helper()
		for _, sql := range statements {
			pgtest.Exec(t, app, sql)
		}
	}
	call("begin", "insert into orders values (1, 'new')",
		"select fanfare.publish_ephemeral('orders', '', 'a', 'text/plain', 'typing', '{\"k\":\"v\"}')",
		"select fanfare.publish('orders', '', 'b')",
		"select fanfare.publish_ephemeral('orders', '', 'c')",
		"select fanfare.publish_ephemeral('orders', '', 'c')", // must not be deduplicated
		"commit")
	requireAnnounced(t, conn, "~a 0", "b 1", "~c 1", "~c 1")

	call("begin", "select fanfare.publish_ephemeral('orders', '', 'rolled back')", "select fanfare.publish_ephemeral('undone', '', 'x')", "rollback")
	call("begin", "select fanfare.publish_ephemeral('orders', '', 'd')",
		"savepoint s", "select fanfare.publish_ephemeral('orders', '', repeat('x', 100000))", "select fanfare.publish('orders', '', 'undone')", "rollback to s",
		"select fanfare.publish_ephemeral('orders', '', repeat('e', 20000))", "commit")
	requireAnnounced(t, conn, "~d 1", "~"+strings.Repeat("e", 20000)+" 1")
	require.Zero(t, query[int](t, s.url, "select count(*) from fanfare.streams where channel = 'undone'"))

	call("select fanfare.publish_ephemeral('orders', '', '', headers => '{}')", "select fanfare.publish('orders', '', 'f')")
	requireAnnounced(t, conn, "~ 1", "f 2")
	requirePayloads(t, s, "orders", "b", "f")

	call("select fanfare.close_stream('orders', '')", "select fanfare.publish_ephemeral('orders', '', 'g')")
	all := readAnnouncements(t, conn, 2)
	require.Equal(t, backlog.AnnounceClosed, all[0].Kind)
	require.Equal(t, backlog.AnnounceEphemeral, all[1].Kind)
	require.NotEqual(t, all[0].StreamEpoch, all[1].StreamEpoch)
}

// Ephemeral frames do not update the stream's row, so only a concurrent durable frame
// causes a serialization failure.
func TestSQLPublishEphemeral_RepeatableRead(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app, conn := dialAsEphemeralPublisher(t, s), listen(t, s.Store, s.url)
	mustPublish(t, s.Store, ephemeral(publication("s", "first")))
	pgtest.Exec(t, app, "begin isolation level repeatable read")
	pgtest.Exec(t, app, "select count(*) from orders") // takes the snapshot
	mustPublish(t, s.Store, ephemeral(publication("s", "between")))
	pgtest.Exec(t, app, "select fanfare.publish_ephemeral('c', 's', 'second')")
	pgtest.Exec(t, app, "commit")
	pgtest.Exec(t, app, "begin isolation level repeatable read")
	pgtest.Exec(t, app, "select count(*) from orders")
	mustPublish(t, s.Store, publication("s", "durable"))
	_, err := app.Exec(t.Context(), "select fanfare.publish_ephemeral('c', 's', 'stale')")
	requireCode(t, err, codeSerializationFailure)
	pgtest.Exec(t, app, "rollback")
	requireAnnounced(t, conn, "~first 0", "~between 0", "~second 0", "durable 1")
}

func TestSQLPublishEphemeral_Limits(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app := dialAsEphemeralPublisher(t, s)
	for arguments, field := range map[string]string{
		"'', '', 'x'":                           "channel",
		"null, '', 'x'":                         "channel",
		"'c', null, 'x'":                        "scope",
		"repeat('é', 128), '', 'x'":             "channel",
		"'c', E'\\n', 'x'":                      "scope",
		"'c', '', null":                         "payload",
		"'c', '', repeat('x', 1048577)":         "payload",
		"'c', '', 'x', repeat('x', 256)":        "content_type",
		"'c', '', 'x', '', 'fanfare.status'":    "event_type",
		"'c', '', 'x', headers => '[]'":         "headers",
		"'c', '', 'x', headers => '{\"a\": 1}'": "headers",
	} {
		_, err := app.Exec(t.Context(), "select fanfare.publish_ephemeral("+arguments+")")
		var pg *pgconn.PgError
		require.ErrorAs(t, err, &pg, arguments)
		require.Equal(t, "22023", pg.Code, arguments)
		require.True(t, strings.HasPrefix(pg.Message, "fanfare: "+field+" "), arguments)
	}
	pgtest.Exec(t, app, "select fanfare.publish_ephemeral('c', '', repeat('x', 1048576))")
	require.Equal(t, 1, query[int](t, s.url, "select count(*) from fanfare.streams"))
}

// PostgreSQL deduplicates equal notifications within a transaction. Equal frames must all
// be announced, even after a savepoint rollback resets the counter that makes each
// notification unique.
func TestSQLPublishEphemeral_EqualFrames(t *testing.T) {
	t.Parallel()
	s := openStore(t)
	app, conn := dialAsEphemeralPublisher(t, s), listen(t, s.Store, s.url)
	const small = "select fanfare.publish_ephemeral('orders', '', 'x')"
	const large = "select fanfare.publish_ephemeral('orders', '', repeat('l', 20000))"
	wantLarge := "~" + strings.Repeat("l", 20000) + " 0"
	for _, tt := range []struct {
		label      string
		statements []string
		want       []string
	}{
		{"several statements", []string{small, small, small}, []string{"~x 0", "~x 0", "~x 0"}},
		{"one statement", []string{"select fanfare.publish_ephemeral('orders', '', 'x') from generate_series(1, 3)"}, []string{"~x 0", "~x 0", "~x 0"}},
		{"PL/pgSQL loop", []string{"do $$ begin for i in 1..3 loop perform fanfare.publish_ephemeral('orders', '', 'x'); end loop; end $$"}, []string{"~x 0", "~x 0", "~x 0"}},
		{"released savepoints", []string{small, "savepoint a", small, "savepoint b", small, "release b", small, "release a", small}, []string{"~x 0", "~x 0", "~x 0", "~x 0", "~x 0"}},
		{"rolled back savepoints", []string{small, "savepoint a", small, small, "rollback to a", small, "savepoint b", small, "rollback to a", small}, []string{"~x 0", "~x 0"}},
		{"first publish rolled back", []string{"savepoint a", small, "rollback to a", small, small}, []string{"~x 0", "~x 0"}},
		{"split entries", []string{large, "savepoint a", large, "rollback to a", large, small, large}, []string{wantLarge, wantLarge, "~x 0", wantLarge}},
	} {
		pgtest.Exec(t, app, "begin")
		for _, sql := range tt.statements {
			pgtest.Exec(t, app, sql)
		}
		pgtest.Exec(t, app, "select fanfare.publish_ephemeral('orders', '', 'end of "+strings.ReplaceAll(tt.label, "'", "''")+"')")
		pgtest.Exec(t, app, "commit")
		requireAnnounced(t, conn, append(tt.want, "~end of "+tt.label+" 0")...)
	}
}
