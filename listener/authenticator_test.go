package listener

import (
	"fmt"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

func newTestAuthenticator(oldestTransaction uint64) *Authenticator {
	a := NewAuthenticator()
	a.SetKeys([]Key{{ID: 3, Secret: []byte("other")}, testKey})
	a.OnConnect(Connected{Session: backlog.ListenSession{ID: 1, Origin: 5}, OldestTransaction: oldestTransaction})
	return a
}

func signedNotification(pid uint32, transaction, index uint64) Notification {
	e := sampleEnvelope()
	e.PID, e.Transaction, e.Index = pid, transaction, index
	return Notification{PID: pid, Payload: encodeEnvelope(testKey, e)}
}

func TestAuthenticator_RejectsReplays(t *testing.T) {
	a := newTestAuthenticator(100)
	for _, step := range []struct {
		name        string
		pid         uint32
		transaction uint64
		index       uint64
		want        error
	}{
		{"first notification", 1, 100, 1, nil},
		{"next index", 1, 100, 2, nil},
		{"duplicate", 1, 100, 2, ErrReplayed},
		{"earlier index", 1, 100, 1, ErrReplayed},
		{"same transaction and index from another backend", 2, 100, 1, nil},
		{"next transaction", 1, 105, 1, nil},
		{"earlier transaction", 1, 104, 9, ErrReplayed},
		{"transaction that ended before the listener connected", 3, 99, 1, ErrReplayed},
		{"skipped index", 1, 105, 7, nil},
	} {
		_, err := a.Open(signedNotification(step.pid, step.transaction, step.index), nil)
		require.ErrorIs(t, err, step.want, step.name)
	}
}

func TestAuthenticator_RejectsForgeries(t *testing.T) {
	random := testenv.NewRandom(t)
	valid := signedNotification(1, 100, 1)
	a := newTestAuthenticator(1)
	_, err := a.Open(Notification{PID: 2, Payload: valid.Payload}, nil)
	require.ErrorIs(t, err, ErrForged)
	for range 2000 {
		b := []byte(valid.Payload)
		i := random.IntN(len(b))
		b[i] ^= byte(1 + random.IntN(255))
		_, err := a.Open(Notification{PID: 1, Payload: string(b)}, nil)
		require.Error(t, err)
	}
	for i := range len(valid.Payload) {
		_, err := a.Open(Notification{PID: 1, Payload: valid.Payload[:i]}, nil)
		require.Error(t, err, "payload truncated to %d bytes", i)
	}
	signedWithUnknownKey := Notification{PID: sampleEnvelope().PID, Payload: encodeEnvelope(Key{ID: 99, Secret: testKey.Secret}, sampleEnvelope())}
	_, err = a.Open(signedWithUnknownKey, nil)
	require.ErrorIs(t, err, ErrUnknownKey)
	envelope := sampleEnvelope()
	envelope.PID = 1
	_, err = a.Open(Notification{PID: 1, Payload: encodeEnvelope(Key{ID: testKey.ID, Secret: []byte("guess")}, envelope)}, nil)
	require.ErrorIs(t, err, ErrForged)
	// The rejected forgeries must not cause the valid notification to be treated as a
	// replay.
	_, err = a.Open(valid, nil)
	require.NoError(t, err)
}

// To detect replays, the authenticator keeps a watermark: the latest transaction and
// index accepted from each PostgreSQL backend. Watermarks survive a reconnect. They are
// discarded if the origin changes, which means that the database restarted, failed over
// or was restored.
func TestAuthenticator_Reconnect(t *testing.T) {
	a := newTestAuthenticator(100)
	_, err := a.Open(signedNotification(1, 500, 1), nil)
	require.NoError(t, err)
	a.OnConnect(Connected{Session: backlog.ListenSession{ID: 2, Origin: 5}, OldestTransaction: 100})
	_, err = a.Open(signedNotification(1, 500, 1), nil)
	require.ErrorIs(t, err, ErrReplayed)
	a.OnConnect(Connected{Session: backlog.ListenSession{ID: 3, Origin: 6}, OldestTransaction: 50})
	_, err = a.Open(signedNotification(1, 60, 1), nil)
	require.NoError(t, err)
}

func TestAuthenticator_RejectsReplaysAfterEviction(t *testing.T) {
	a := newTestAuthenticator(1)
	a.watermarkLimit = 8
	notifications := make([]Notification, 100)
	for i := range notifications {
		notifications[i] = signedNotification(uint32(i+1), uint64(1000+i), 1)
		_, err := a.Open(notifications[i], nil)
		require.NoError(t, err, "notification %d", i)
		require.LessOrEqual(t, len(a.watermarks), a.watermarkLimit)
	}
	for i, n := range notifications {
		_, err := a.Open(n, nil)
		require.ErrorIs(t, err, ErrReplayed, "notification %d", i)
	}
}

func FuzzAuthenticator(f *testing.F) {
	valid := signedNotification(1, 100, 1)
	f.Add(uint32(1), valid.Payload)
	f.Add(uint32(2), valid.Payload)
	f.Fuzz(func(t *testing.T, pid uint32, payload string) {
		a := newTestAuthenticator(1)
		_, err := a.Open(Notification{PID: pid, Payload: payload}, nil)
		if err == nil {
			require.EqualValues(t, 1, pid)
			require.Equal(t, valid.Payload, payload)
		}
	})
}

// BenchmarkAuthenticator_Open measures the per-frame cost of verifying and decoding an
// envelope (a signed NOTIFY payload) that is filled with 200-byte frames.
func BenchmarkAuthenticator_Open(b *testing.B) {
	key := Key{ID: 1, Secret: make([]byte, 32)}
	e := Envelope{Origin: 1 << 60, PID: 4711, Transaction: 1 << 20}
	for i := range 200 {
		f := backlog.Frame{Created: time.Now(), Payload: make([]byte, 200)}
		f.Position = backlog.Position{Epoch: 1<<62 ^ e.Origin, Sequence: uint64(i + 1)}
		e.Announcements = append(e.Announcements, backlog.Announcement{
			Kind: backlog.AnnounceFrame, Stream: backlog.StreamName{Channel: "bench", Scope: fmt.Sprint("scope-", i)},
			StreamEpoch: 1 << 62, Origin: e.Origin, Frame: f,
		})
	}
	payload := encodeTransaction(key, e)[0]
	a := NewAuthenticator()
	a.SetKeys([]Key{key})
	// A stream is resident if the server holds it in memory.
	for name, resident := range map[string]bool{"resident": true, "non-resident": false} {
		b.Run(name, func(b *testing.B) {
			frames := 0
			b.ReportAllocs()
			for b.Loop() {
				clear(a.watermarks)
				opened, err := a.Open(Notification{PID: e.PID, Payload: payload}, func(backlog.StreamName) bool { return resident })
				if err != nil {
					b.Fatal(err)
				}
				frames += len(opened.Announcements) + opened.NonResident
			}
			b.ReportMetric(float64(b.Elapsed().Microseconds())/float64(frames), "µs/frame")
			b.ReportMetric(float64(frames)/float64(b.N), "frames/op")
		})
	}
}
