//go:build unix

package sqlitebacklog

import (
	"context"
	"errors"
	"fmt"
	"os"
	"os/signal"
	"slices"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/stretchr/testify/require"

	"github.com/fanfare-io/fanfare/backlog"
	"github.com/fanfare-io/fanfare/service/servicetest/testenv"
)

var _ = registerChildRole("file size limit", childHitsFileLimit)

func TestStore_FileSizeLimit(t *testing.T) {
	output, failed := runChild(t, childCommand(t, "file size limit", tempPath(t)))
	require.False(t, failed, output)
}

// disk is a file system whose free space the test controls.
type disk struct {
	path string // database path
	// wantErr is the expected publish error when the disk is full.
	wantErr error
	// setFreeSpace sets the approximate free space.
	setFreeSpace func(bytes int64) error
	// checkWhenFull optionally runs extra checks on the full disk.
	checkWhenFull func() error
}

const unlimitedSpace = 1 << 30

// checkFillAndRecover fills the disk, frees space, fills it again and restarts the store
// while the disk is full.
func (d *disk) checkFillAndRecover() error {
	s, stop, err := openAndRunStore(Config{Path: d.path})
	if err != nil {
		return err
	}
	if _, err := publishText(s, backlog.StreamName{Channel: "before"}, "x"); err != nil {
		return err
	}
	stored, err := d.fill(s, "a")
	if err != nil {
		return err
	}
	if stored == 0 {
		return errors.New("nothing could be stored")
	}
	if err := errors.Join(checkFrameCount(s, "a", stored), d.setFreeSpace(unlimitedSpace), checkRecovered(s, "a", stored)); err != nil {
		return err
	}
	if _, err := d.fill(s, "b"); err != nil {
		return err
	}
	if err := checkFrameCount(s, "a", stored+1); err != nil {
		return err
	}
	if d.checkWhenFull != nil {
		if err := d.checkWhenFull(); err != nil {
			return err
		}
	}
	stop()
	return d.checkOpenWhenFull(stored + 1)
}

// fill publishes until the disk is full.
func (d *disk) fill(s *Store, channel string) (stored int, err error) {
	if err := d.setFreeSpace(200 << 10); err != nil {
		return 0, err
	}
	stored, err = publishUntilError(s, channel)
	// Later attempts overwrite the failed attempt's WAL pages and must fail the same way.
	for i := 0; i < 3 && errors.Is(err, d.wantErr); i++ {
		_, err = publishText(s, backlog.StreamName{Channel: channel}, strings.Repeat("x", 10_000))
	}
	if !errors.Is(err, d.wantErr) {
		return stored, fmt.Errorf("after %d frames: %w, want %w", stored, err, d.wantErr)
	}
	return stored, nil
}

// checkOpenWhenFull verifies that the store can be opened and read with no free space,
// except for the 32 KiB of the -shm file if Close has deleted it.
func (d *disk) checkOpenWhenFull(stored int) error {
	if err := d.setFreeSpace(0); err != nil {
		return err
	}
	s, stop, err := openAndRunStore(Config{Path: d.path})
	if err != nil && strings.Contains(err.Error(), "free some space") && fileSize(d.path+walSuffix) == 0 {
		if err := d.setFreeSpace(64 << 10); err != nil {
			return err
		}
		s, stop, err = openAndRunStore(Config{Path: d.path})
	}
	if err != nil {
		return fmt.Errorf("open on a full disk: %w", err)
	}
	defer stop()
	if err := checkFrameCount(s, "a", stored); err != nil {
		return err
	}
	if _, err := publishText(s, backlog.StreamName{Channel: "a"}, strings.Repeat("x", 1_000_000)); !errors.Is(err, d.wantErr) {
		return fmt.Errorf("publish on a full disk: %w, want %w", err, d.wantErr)
	}
	return errors.Join(checkFrameCount(s, "a", stored), d.setFreeSpace(unlimitedSpace), checkRecovered(s, "a", stored))
}

// childHitsFileLimit makes WAL writes fail during COMMIT, before the flush.
func childHitsFileLimit(path string) error {
	signal.Ignore(syscall.SIGXFSZ) // exceeding the file size limit must fail the write, not signal the process
	d := disk{path: path, wantErr: backlog.ErrUnavailable}
	d.setFreeSpace = func(bytes int64) error { return limitFileSize(largestFileSize(path) + bytes) }
	return d.checkFillAndRecover()
}

// largestFileSize returns the size of the database or its WAL, whichever is larger.
func largestFileSize(path string) (bytes int64) {
	for _, name := range []string{path, path + "-wal"} {
		if info, err := os.Stat(name); err == nil {
			bytes = max(bytes, info.Size())
		}
	}
	return bytes
}

// limitFileSize sets RLIMIT_FSIZE.
func limitFileSize(bytes int64) error {
	var limit syscall.Rlimit
	if err := syscall.Getrlimit(syscall.RLIMIT_FSIZE, &limit); err != nil {
		return err
	}
	setLimit(&limit.Cur, bytes)
	return syscall.Setrlimit(syscall.RLIMIT_FSIZE, &limit)
}

// setLimit sets an Rlimit field, which is int64 or uint64 depending on the operating
// system.
func setLimit[T int64 | uint64](field *T, value int64) { *field = T(value) }

var (
	_ = registerChildRole("failing commits", childRetriesCommits)
	_ = registerChildRole("unflushed commit", childLeavesUnflushedCommit)
	_ = registerChildRole("overwritten commit", childOverwritesCommit)
)

// When a COMMIT fails and its retry succeeds, every frame is acknowledged, stored and
// announced exactly once.
func TestTransact_RetriesFailedCommit(t *testing.T) {
	path := tempPath(t)
	c := childCommand(t, "failing commits", path)
	lines := startChild(t, c)
	var want []string
	for lines.Scan() {
		want = append(want, lines.Text())
	}
	require.NoError(t, c.Wait())
	s := openRunning(t, Config{Path: path})
	require.NotEmpty(t, want)
	require.Equal(t, want, storedFrames(t.Context(), s.Store))
}

// childRetriesCommits fails the first attempt of each commit, then prints the stored
// frames.
func childRetriesCommits(path string) error {
	signal.Ignore(syscall.SIGXFSZ) // exceeding the file size limit must fail the write, not signal the process
	var log testenv.Logs
	// Each transaction reads the clock once, at its start, so the clock is used to inject
	// faults. After clockReads is set to faultStart, the first read lowers the file size
	// limit, which fails that transaction. The second read lifts the limit for the retry.
	clockReads := 0
	var limitErr error
	setSizeLimit := func(bytes int64) { limitErr = errors.Join(limitErr, limitFileSize(bytes)) }
	const faultStart = -1000 // negative, so that counting up from 0 never triggers the fault
	clock := func() time.Time {
		switch clockReads++; clockReads {
		case faultStart + 1:
			setSizeLimit(largestFileSize(path))
		case faultStart + 2:
			setSizeLimit(unlimitedSpace)
		}
		return time.Now()
	}
	s, err := open(context.Background(), Config{Path: path, Logger: log.Logger()}, clock)
	if err != nil {
		return err
	}
	defer runStoreInBackground(s)()
	ctx, cancel := context.WithCancel(context.Background())
	defer cancel()
	sink := newCollectingSink()
	go func() { _ = s.bus.Run(ctx, sink) }()
	if _, err := s.bus.Ensure(ctx); err != nil {
		return err
	}
	var acked []string
	for round := range 5 {
		// Hold the write connection while submitting, so that all of the round's frames are
		// committed in one transaction.
		conn, err := s.writer.Conn(context.Background())
		if err != nil {
			return err
		}
		results := submitRound(s, round)
		clockReads = faultStart
		if err := conn.Close(); err != nil {
			return err
		}
		var roundAcked []string
		for range cap(results) {
			roundAcked = append(roundAcked, <-results...)
		}
		acked = append(acked, roundAcked...)
		if limitErr != nil || clockReads != faultStart+2 || len(log.Lines("succeeded on retry")) != round+1 {
			return fmt.Errorf("round %d: %d transactions, error %w, log:\n%s", round, clockReads-faultStart, limitErr, log.String())
		}
		announced, err := sink.drain(ctx, s)
		if err != nil {
			return err
		}
		if err := checkAnnouncedOnce(announced, roundAcked, round); err != nil {
			return fmt.Errorf("round %d: %w", round, err)
		}
	}
	slices.Sort(acked)
	if got := storedFrames(context.Background(), s); !slices.Equal(got, acked) {
		return fmt.Errorf("stored %q, acknowledged %q", got, acked)
	}
	fmt.Println(strings.Join(acked, "\n"))
	return nil
}

// checkAnnouncedOnce checks that a round announced each acknowledged durable frame and each
// ephemeral frame exactly once.
func checkAnnouncedOnce(announced []backlog.Announcement, acked []string, round int) error {
	var durable, ephemeral, want []string
	for _, a := range announced {
		if a.Frame.Ephemeral {
			ephemeral = append(ephemeral, string(a.Frame.Payload))
		} else {
			durable = append(durable, fmt.Sprintf("%s %v %s", a.Stream.Channel, a.Frame.Position, a.Frame.Payload))
		}
	}
	acked = slices.Clone(acked)
	slices.Sort(acked)
	slices.Sort(durable)
	for i := range ephemeralFramesPerRound {
		want = append(want, ephemeralPayload(i, round))
	}
	if !slices.Equal(durable, acked) || !slices.Equal(ephemeral, want) {
		return fmt.Errorf("announced durable %q and ephemeral %q; want %q and %q", durable, ephemeral, acked, want)
	}
	return nil
}

// ephemeralFramesPerRound is the number of ephemeral frames that submitRound publishes.
const ephemeralFramesPerRound = 12

func ephemeralPayload(i, round int) string { return fmt.Sprintf("ephemeral %d of round %d", i, round) }

// submitRound submits single publications and an atomic batch. Each result lists the
// acknowledged durable frames in the format of storedFrames.
func submitRound(s *Store, round int) <-chan []string {
	const singleFrames = 30
	// There is one result per single frame and one for the batch. Two of the ephemeral
	// frames are in the batch and have no result of their own.
	results := make(chan []string, singleFrames+1+ephemeralFramesPerRound-2)
	formatResult := func(p *backlog.Publication, o backlog.Outcome, err error) string {
		if err != nil || o.Duplicate || p.Ephemeral {
			return fmt.Sprintf("%q: %v, duplicate %v", p.Payload, err, o.Duplicate)
		}
		return fmt.Sprintf("%s %v %s", p.Stream.Channel, o.Position, p.Payload)
	}
	ephemeralCount := 0
	nextEphemeral := func(stream int) backlog.Publication {
		ephemeralCount++
		return ephemeralFrame(fmt.Sprint("stream ", stream), ephemeralPayload(ephemeralCount-1, round))
	}
	for i := range singleFrames {
		p := frame(fmt.Sprint("stream ", i%3), fmt.Sprintf("%d of round %d", i, round))
		if i%2 == 0 {
			p.IdempotencyKey = string(p.Payload)
		}
		s.Submit(context.Background(), p, func(o backlog.Outcome, err error) { results <- []string{formatResult(&p, o, err)} })
		if i%3 == 0 {
			p := nextEphemeral(i / 3 % 3)
			s.Submit(context.Background(), p, func(o backlog.Outcome, err error) {
				if err == nil && o == (backlog.Outcome{}) {
					results <- nil
				} else {
					results <- []string{formatResult(&p, o, err)}
				}
			})
		}
	}
	batch := &item{atomic: true, done: func(it *item, err error) {
		var lines []string
		for i := range it.publications {
			if err == nil && it.publications[i].Ephemeral {
				continue
			}
			lines = append(lines, formatResult(&it.publications[i].Publication, it.publications[i].outcome, err))
		}
		results <- lines
	}}
	for i := range 4 {
		batch.publications = append(batch.publications, newPublication(frame(fmt.Sprint("stream ", i%2), fmt.Sprintf("%d of batch %d", i, round))))
	}
	batch.publications = append([]publication{newPublication(nextEphemeral(0))}, append(batch.publications, newPublication(nextEphemeral(1)))...)
	s.committer.queue.Submit(context.Background(), batch)
	return results
}

// storedFrames returns a sorted list with one line per frame in submitRound's streams,
// plus an error line if a sequence is missing.
func storedFrames(ctx context.Context, s *Store) (lines []string) {
	for i := range 3 {
		stream := backlog.StreamName{Channel: fmt.Sprint("stream ", i)}
		result, err := s.Load(ctx, 0, []backlog.LoadRequest{allFrames(stream)})
		if err != nil {
			return []string{err.Error()}
		}
		loaded := result.Streams[0]
		if uint64(len(loaded.Frames)) != loaded.State.Head.Sequence {
			lines = append(lines, fmt.Sprintf("%s has %d frames up to %v", stream.Channel, len(loaded.Frames), loaded.State.Head))
		}
		for _, f := range loaded.Frames {
			lines = append(lines, fmt.Sprintf("%s %v %s", stream.Channel, f.Position, f.Payload))
		}
	}
	slices.Sort(lines)
	return lines
}

// This verifies the SQLite behavior that transact relies on. If a transaction was fully
// written to the WAL but its flush failed, the running process does not see the
// transaction. After a restart, SQLite recovers the transaction, unless a later one has
// overwritten its WAL pages.
func TestTransact_UnflushedCommit(t *testing.T) {
	for role, want := range map[string][]string{
		"unflushed commit":   {"before", "lost 1", "lost 2", "lost 3"},
		"overwritten commit": {"before", "again"},
	} {
		t.Run(role, func(t *testing.T) {
			path := tempPath(t)
			c := childCommand(t, role, path)
			if output, _ := runChild(t, c); output != "" || c.ProcessState.Success() {
				t.Fatalf("the child was not killed: %s", output)
			}
			s := openRunning(t, Config{Path: path})
			require.Equal(t, want, storedPayloads(t, s, "a"))
			require.Equal(t, uint64(len(want)+1), publish(t, s, "a", "next").Sequence)
		})
	}
}

func childLeavesUnflushedCommit(path string) error {
	if _, err := openWithUnflushedCommit(path); err != nil {
		return err
	}
	return syscall.Kill(os.Getpid(), syscall.SIGKILL)
}

func childOverwritesCommit(path string) error {
	s, err := openWithUnflushedCommit(path)
	if err != nil {
		return err
	}
	if o, err := publishText(s, backlog.StreamName{Channel: "a"}, "again"); err != nil || o.Position.Sequence != 2 {
		return fmt.Errorf("overwrite the unflushed commit: %v, %w", o, err)
	}
	return syscall.Kill(os.Getpid(), syscall.SIGKILL)
}

// openWithUnflushedCommit simulates a failed flush. It publishes one frame, commits
// three more on a copy of the database, and appends the copy's new WAL pages to the
// original WAL.
func openWithUnflushedCommit(path string) (*Store, error) {
	s, _, err := openAndRunStore(Config{Path: path})
	if err != nil {
		return nil, err
	}
	if _, err := publishText(s, backlog.StreamName{Channel: "a"}, "before"); err != nil {
		return nil, err
	}
	originalWAL, err := os.ReadFile(path + "-wal")
	if err != nil {
		return nil, err
	}
	content, err := os.ReadFile(path)
	if err != nil {
		return nil, err
	}
	copyPath := path + ".copy"
	if err := errors.Join(os.WriteFile(copyPath, content, 0o600), os.WriteFile(copyPath+"-wal", originalWAL, 0o600)); err != nil {
		return nil, err
	}
	copyStore, stop, err := openAndRunStore(Config{Path: copyPath})
	if err != nil {
		return nil, err
	}
	defer stop()
	batch := []backlog.Publication{frame("a", "lost 1"), frame("a", "lost 2"), frame("a", "lost 3")}
	if _, err := copyStore.PublishBatch(context.Background(), batch); err != nil {
		return nil, err
	}
	extendedWAL, err := os.ReadFile(copyPath + "-wal")
	if err != nil {
		return nil, err
	}
	if len(extendedWAL) <= len(originalWAL) || !slices.Equal(extendedWAL[:len(originalWAL)], originalWAL) {
		return nil, errors.New("the copy's WAL does not extend the original")
	}
	if err := os.WriteFile(path+"-wal", extendedWAL, 0o600); err != nil { // keeps the inode that s has open
		return nil, err
	}
	return s, checkFrameCount(s, "a", 1)
}

var _ = registerChildRole("report outcomes", childReportsOutcomes)

// A publish that fails with a write error must not be stored: after a crash, exactly the
// acknowledged frames are stored.
func TestTransact_FailedWritesAreNeverStored(t *testing.T) {
	path := tempPath(t)
	c := childCommand(t, "report outcomes", path)
	lines := startChild(t, c)
	var stored []string
	rejected := 0
	for lines.Scan() {
		label, payload, _ := strings.Cut(lines.Text(), " ")
		switch label {
		case "stored":
			stored = append(stored, payload)
		case "rejected":
			rejected++
		default:
			t.Errorf("unexpected outcome: %s", lines.Text())
		}
	}
	if err := c.Wait(); err == nil || c.ProcessState.Exited() {
		t.Fatalf("the child was not killed: %v", err)
	}
	require.GreaterOrEqual(t, len(stored), 20)
	require.GreaterOrEqual(t, rejected, 20)
	got := storedPayloads(t, openRunning(t, Config{Path: path}), "a")
	for i := range got {
		got[i], _, _ = strings.Cut(got[i], " ")
	}
	slices.Sort(got)
	slices.Sort(stored)
	require.Equal(t, stored, got)
}

// childReportsOutcomes prints each publish's outcome while repeatedly hitting and
// lifting a file size limit.
func childReportsOutcomes(path string) error {
	signal.Ignore(syscall.SIGXFSZ) // exceeding the file size limit must fail the write, not signal the process
	s, _, err := openAndRunStore(Config{Path: path})
	if err != nil {
		return err
	}
	for round := range 3 {
		if err := limitFileSize(largestFileSize(path) + 150<<10); err != nil {
			return err
		}
		var publishers sync.WaitGroup
		for publisher := range 8 {
			publishers.Go(func() {
				for i := range 20 {
					name := fmt.Sprintf("%d/%d/%d", round, publisher, i)
					_, err := publishText(s, backlog.StreamName{Channel: "a"}, name+" "+strings.Repeat("x", 1500))
					switch {
					case err == nil:
						fmt.Println("stored", name)
					case errors.Is(err, backlog.ErrUnavailable) || errors.Is(err, backlog.ErrDiskFull):
						fmt.Println("rejected", name)
					default:
						fmt.Println("other", name, err)
					}
				}
			})
		}
		publishers.Wait()
		if err := limitFileSize(unlimitedSpace); err != nil {
			return err
		}
	}
	return killSelf()
}
