package sqlitebacklog

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

// publishUntilError returns the number of frames stored before the first error.
func publishUntilError(s *Store, channel string) (stored int, err error) {
	const maxFrames = 10_000
	content := strings.Repeat("x", 3000)
	for ; stored < maxFrames; stored++ {
		if _, err := publishText(s, backlog.StreamName{Channel: channel}, content); err != nil {
			return stored, err
		}
	}
	return stored, errors.New("the disk never filled up")
}

// checkRecovered publishes a frame after an outage and verifies that no sequence number
// was skipped. storedCount is the number of frames stored before the outage.
func checkRecovered(s *Store, channel string, storedCount int) error {
	o, err := publishText(s, backlog.StreamName{Channel: channel}, "last")
	if err != nil {
		return fmt.Errorf("publish after the outage: %w", err)
	}
	if o.Position.Sequence != uint64(storedCount+1) {
		return fmt.Errorf("the sequence after the outage is %d, want %d", o.Position.Sequence, storedCount+1)
	}
	return checkFrameCount(s, channel, storedCount+1)
}

// checkFrameCount verifies that a stream has exactly frames 1 to n.
func checkFrameCount(s *Store, channel string, n int) error {
	result, err := s.Load(context.Background(), 0, []backlog.LoadRequest{{
		Stream: backlog.StreamName{Channel: channel}, MaxFrames: 1 << 30, MaxBytes: 1 << 30,
	}})
	if err != nil {
		return err
	}
	frames := result.Streams[0].Frames
	if len(frames) != n || n > 0 && frames[0].Position.Sequence != 1 {
		return fmt.Errorf("%d frames are stored, want %d", len(frames), n)
	}
	return nil
}

// On a full disk, writes fail with ErrDiskFull while reads and duplicate publishes work.
// Publishing resumes once space is freed.
func TestStore_DiskFull(t *testing.T) {
	t.Parallel()
	var log testenv.Logs
	s := openRunning(t, Config{Path: tempPath(t), Logger: log.Logger()})
	keyedFrame := frame("known", "x")
	keyedFrame.IdempotencyKey = "key"
	first, err := backlog.Publish(t.Context(), s, keyedFrame)
	require.NoError(t, err)
	publishEphemeral(t, s, "known", "x")
	setMaxPages := func(pages int64) {
		t.Helper()
		_, err := s.writer.ExecContext(t.Context(), fmt.Sprint("pragma max_page_count = ", pages))
		require.NoError(t, err)
	}
	setMaxPages(query[int64](t, s, "pragma page_count") + 50)
	stored, err := publishUntilError(s.Store, "a")
	require.ErrorIs(t, err, backlog.ErrDiskFull)
	var wg sync.WaitGroup
	for i := range 20 {
		wg.Go(func() {
			_, err := publishText(s.Store, backlog.StreamName{Channel: fmt.Sprint("b", i)}, strings.Repeat("x", 10_000))
			assert.ErrorIs(t, err, backlog.ErrDiskFull)
		})
	}
	wg.Wait()
	_, err = s.PublishBatch(t.Context(), []backlog.Publication{frame("c", strings.Repeat("x", 100_000))})
	require.ErrorIs(t, err, backlog.ErrDiskFull)
	assert.NoError(t, checkFrameCount(s.Store, "a", stored))
	require.Len(t, log.Lines("publish transaction failed"), 1)
	require.Empty(t, log.Lines("publishing recovered"))
	retryOutcome, err := backlog.Publish(t.Context(), s, keyedFrame)
	require.NoError(t, err)
	require.Equal(t, backlog.Outcome{Position: first.Position, Duplicate: true}, retryOutcome)
	// Ephemeral frames and probes add no data, so their success must not be logged as recovery.
	publishEphemeral(t, s, "known", "x")
	_, err = s.probeTasks(t.Context())
	require.NoError(t, err)
	_, err = publishText(s.Store, backlog.StreamName{Channel: "b"}, strings.Repeat("x", 10_000))
	require.ErrorIs(t, err, backlog.ErrDiskFull)
	require.Len(t, log.Lines("publish transaction failed"), 1)
	require.Empty(t, log.Lines("publishing recovered"))
	setMaxPages(1 << 30)
	assert.NoError(t, checkRecovered(s.Store, "a", stored))
	require.Len(t, log.Lines("publish transaction failed"), 1)
	require.Len(t, log.Lines("publishing recovered"), 1)
}

const (
	crashTestStreams    = 7
	crashTestPublishers = 16
)

// runPublishingChild publishes to several streams until it is killed, and prints a
// line for each frame once it is acknowledged.
func runPublishingChild(path string) error {
	s, _, err := openAndRunStore(Config{Path: path})
	if err != nil {
		return err
	}
	var mu sync.Mutex // serializes output
	var publishers sync.WaitGroup
	for publisher := range crashTestPublishers {
		publishers.Go(func() {
			for i := publisher; ; i++ {
				channel := fmt.Sprint("stream ", i%crashTestStreams)
				payload := fmt.Sprintf("%d of publisher %d of process %d", i, publisher, os.Getpid())
				o, err := publishText(s, backlog.StreamName{Channel: channel}, payload)
				if err != nil {
					fmt.Fprintln(os.Stderr, "publish:", err)
					os.Exit(1)
				}
				mu.Lock()
				fmt.Printf("%s\t%s\t%s\n", channel, o.Position, payload)
				mu.Unlock()
			}
		})
	}
	publishers.Wait()
	return nil
}

// After a crash during heavy publishing, every acknowledged frame is at its position and
// sequences are contiguous.
func TestCrash_KeepsAcknowledgedFrames(t *testing.T) {
	path := tempPath(t)
	unlimitedBacklog := int64(backlog.MaxPositionValue)
	acknowledged, random := ackedFrames{}, testenv.NewRandom(t)
	for round := range testenv.Scale(3, 6) {
		publishAndKill(t, random, "publish", path, acknowledged)
		s := openRunning(t, Config{Path: path, Backlog: &unlimitedBacklog})
		checkAcknowledged(t, s, round, acknowledged)
		s.stop()
	}
}

// ackedFrames holds payloads by channel and position.
type ackedFrames map[string]map[backlog.Position]string

// publishAndKill starts a child process that publishes frames, and kills it at a random
// time after the first acknowledgment. Each frame that the child reports is added to the
// acknowledged map.
func publishAndKill(t *testing.T, random testenv.Random, role, path string, acknowledged ackedFrames) {
	t.Helper()
	c := childCommand(t, role, path)
	lines := startChild(t, c)
	require.True(t, lines.Scan(), "the child acknowledged nothing")
	killTimer := time.AfterFunc(random.Duration(300*time.Millisecond), func() { _ = c.Process.Kill() })
	for more := true; more; more = lines.Scan() {
		recordAck(t, acknowledged, lines.Text())
	}
	killTimer.Stop()
	_ = c.Wait()
}

// recordAck parses a line printed by runPublishingChild and adds the frame to the map.
func recordAck(t *testing.T, acknowledged ackedFrames, line string) {
	t.Helper()
	fields := strings.Split(line, "\t")
	require.Len(t, fields, 3)
	channel, payload := fields[0], fields[2]
	position, err := backlog.ParsePosition(fields[1])
	require.NoError(t, err)
	if acknowledged[channel] == nil {
		acknowledged[channel] = map[backlog.Position]string{}
	}
	require.Empty(t, acknowledged[channel][position], "position %s was assigned twice", position)
	acknowledged[channel][position] = payload
}

// checkAcknowledged compares the stored frames with the acknowledged ones.
func checkAcknowledged(t *testing.T, s *runningStore, round int, acknowledged ackedFrames) {
	t.Helper()
	ackedCount, stored := 0, 0
	for channel, frames := range acknowledged {
		result, err := s.Load(t.Context(), 0, []backlog.LoadRequest{{
			Stream: backlog.StreamName{Channel: channel}, MaxFrames: 1 << 30, MaxBytes: 1 << 30,
		}})
		require.NoError(t, err)
		stream := &result.Streams[0]
		found := map[backlog.Position]string{}
		for i, f := range stream.Frames {
			require.Equal(t, uint64(i+1), f.Position.Sequence)
			found[f.Position] = string(f.Payload)
		}
		require.Equal(t, stream.State.Head.Sequence, uint64(len(stream.Frames)))
		for position, payload := range frames {
			require.Equal(t, payload, found[position])
		}
		ackedCount, stored = ackedCount+len(frames), stored+len(found)
	}
	// Each crash may also leave one unacknowledged frame per publisher.
	if stored < ackedCount || stored > ackedCount+(round+1)*crashTestPublishers {
		t.Errorf("round %d: %d frames were acknowledged and %d are stored", round, ackedCount, stored)
	}
	t.Logf("round %d: %d frames", round, ackedCount)
}

var _ = registerChildRole("publish ephemeral", runEphemeralPublishingChild)

// runEphemeralPublishingChild is like runPublishingChild, but also publishes ephemeral
// frames. One stream receives only ephemeral frames.
func runEphemeralPublishingChild(path string) error {
	s, _, err := openAndRunStore(Config{Path: path})
	if err != nil {
		return err
	}
	var mu sync.Mutex // serializes output
	errs := make(chan error)
	for publisher := range crashTestPublishers {
		go func() {
			for i := publisher; ; i++ {
				channel := fmt.Sprint("stream ", i%crashTestStreams)
				payload := fmt.Sprintf("%d of publisher %d of process %d", i, publisher, os.Getpid())
				for _, p := range []backlog.Publication{ephemeralFrame("ephemeral-only", payload), ephemeralFrame(channel, "not stored")} {
					if _, err := backlog.Publish(context.Background(), s, p); err != nil {
						errs <- err
					}
				}
				outcomes, err := s.PublishBatch(context.Background(), []backlog.Publication{ephemeralFrame(channel, "not stored"), frame(channel, payload), ephemeralFrame(channel, "not stored")})
				if err != nil {
					errs <- err
					return
				}
				mu.Lock()
				fmt.Printf("%s\t%s\t%s\n", channel, outcomes[1].Position, payload)
				mu.Unlock()
			}
		}()
	}
	return <-errs
}

// After a crash, durable frames are contiguous and an ephemeral-only stream keeps its
// epoch.
func TestCrash_WithEphemeralFrames(t *testing.T) {
	path := tempPath(t)
	unlimitedBacklog := int64(backlog.MaxPositionValue)
	acknowledged, random := ackedFrames{}, testenv.NewRandom(t)
	var previous backlog.StreamState
	for round := range testenv.Scale(2, 4) {
		publishAndKill(t, random, "publish ephemeral", path, acknowledged)
		s := openRunning(t, Config{Path: path, Backlog: &unlimitedBacklog})
		checkAcknowledged(t, s, round, acknowledged)
		for channel := range acknowledged {
			stream := s.loadOne(t, allFrames(backlog.StreamName{Channel: channel}))
			if !stream.State.Ephemeral || slices.ContainsFunc(stream.Frames, func(f backlog.Frame) bool { return string(f.Payload) == "not stored" }) {
				t.Errorf("round %d: %s lost its Ephemeral flag or stored an ephemeral frame", round, channel)
			}
		}
		state := s.loadOne(t, allFrames(backlog.StreamName{Channel: "ephemeral-only"})).State
		if !state.Exists || !state.Ephemeral || state.Head.Sequence != 0 || round > 0 && state != previous {
			t.Errorf("round %d: the stream without durable frames is %+v, was %+v", round, state, previous)
		}
		previous = state
		s.stop()
	}
}
