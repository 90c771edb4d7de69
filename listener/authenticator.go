package listener

import (
	"crypto/hmac"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"hash"
	"slices"

	"github.com/fanfare-io/fanfare/backlog"
)

// Errors returned by [Authenticator.Open]. An envelope is a signed NOTIFY payload, and
// its backend is the PostgreSQL server process that sent it.
var (
	// ErrUnknownKey means that the Authenticator has no key with the envelope's key ID.
	ErrUnknownKey = errors.New("unknown envelope signing key")
	// ErrForged means that the digest is wrong, or that the envelope names a different
	// backend than the one that sent it.
	ErrForged = errors.New("envelope verification failed")
	// ErrReplayed means that the envelope is no newer than the previous envelope from the same
	// backend, or was sent before the listener connected.
	ErrReplayed = errors.New("replayed envelope")
)

// More specific errors that the Bus handles separately.
var (
	// errPIDMismatch means that the PID in the envelope is not the sender's PID. Such an
	// envelope is always forged, so reloading the keys cannot help.
	errPIDMismatch = fmt.Errorf("%w: sent by a different backend", ErrForged)
	// errTooOld means that the envelope's transaction is too old to be checked for a
	// replay. The envelope may be genuine if the transaction ran for a long time.
	errTooOld = fmt.Errorf("%w, or transaction too old to check", ErrReplayed)
	// errUnreadableEntry means that the envelope is genuine but its entries cannot be
	// parsed.
	errUnreadableEntry = fmt.Errorf("%w: valid signature but invalid entry", ErrMalformed)
)

// Key is a secret that publishers sign envelopes with.
type Key struct {
	ID     int64
	Secret []byte
}

// maxWatermarks limits the number of backends that an Authenticator tracks, which caps its
// memory at about 1 MiB.
const maxWatermarks = 16384

// Authenticator rejects forged and replayed envelopes (signed NOTIFY payloads). It is
// needed because any role that learns a notify channel's name can NOTIFY on it. It is not safe
// for concurrent use.
//
// Transaction IDs are never reused and increase within a backend. Each envelope must
// therefore be newer than the previous one from its PID, even if the PID was reused.
type Authenticator struct {
	signers map[int64]*signer
	origin  uint64
	// minTransaction is the lowest transaction ID accepted from any backend.
	minTransaction uint64
	watermarks     map[uint32]watermark
	watermarkLimit int
}

// watermark identifies the latest envelope accepted from a backend.
type watermark struct{ transaction, index uint64 }

// NewAuthenticator returns an Authenticator without keys.
func NewAuthenticator() *Authenticator {
	return &Authenticator{watermarks: map[uint32]watermark{}, watermarkLimit: maxWatermarks}
}

// SetKeys replaces all keys.
func (a *Authenticator) SetKeys(keys []Key) {
	a.signers = make(map[int64]*signer, len(keys))
	for _, k := range keys {
		a.signers[k.ID] = newSigner(k.Secret)
	}
}

// HasKeys reports whether there is any key.
func (a *Authenticator) HasKeys() bool { return len(a.signers) > 0 }

// OnConnect prepares for a new connection. If the session's origin has changed or is unknown,
// OnConnect discards the recorded transaction IDs, because a promoted standby may issue
// lower IDs.
func (a *Authenticator) OnConnect(c Connected) {
	if c.Session.Origin != a.origin || c.Session.Origin == 0 {
		clear(a.watermarks)
		a.minTransaction = 0
	}
	a.origin = c.Session.Origin
	a.minTransaction = max(a.minTransaction, c.OldestTransaction)
}

// Open verifies and decodes a notification. It fails with ErrUnknownVersion,
// ErrMalformed, ErrUnknownKey, ErrForged or ErrReplayed. After ErrUnknownKey or
// ErrForged the notification may be retried with new keys.
//
// Open skips entries for which isResident returns false. A nil isResident keeps all
// entries. The announcements do not share memory with the notification.
func (a *Authenticator) Open(n Notification, isResident func(backlog.StreamName) bool) (Envelope, error) {
	h, err := parseHeader(n.Payload)
	if err != nil {
		return Envelope{}, err
	}
	if h.PID != n.PID {
		return Envelope{}, errPIDMismatch
	}
	signer := a.signers[h.KeyID]
	if signer == nil {
		return Envelope{}, ErrUnknownKey
	}
	if !signer.verify(h.beforeDigest, h.afterDigest, h.digest) {
		return Envelope{}, ErrForged
	}
	if err := a.advanceWatermark(h.PID, watermark{h.Transaction, h.Index}); err != nil {
		return Envelope{}, err
	}
	e, err := h.decode(isResident)
	if err != nil {
		return Envelope{}, errUnreadableEntry
	}
	return e, nil
}

// advanceWatermark raises a backend's watermark, or fails if next is not newer.
func (a *Authenticator) advanceWatermark(pid uint32, next watermark) error {
	last, known := a.watermarks[pid]
	switch {
	case known && !next.newerThan(last):
		return ErrReplayed
	case next.transaction < a.minTransaction:
		return errTooOld
	case !known && len(a.watermarks) >= a.watermarkLimit:
		a.evictOldest()
	}
	a.watermarks[pid] = next
	return nil
}

func (m watermark) newerThan(other watermark) bool {
	if m.transaction != other.transaction {
		return m.transaction > other.transaction
	}
	return m.index > other.index
}

// evictOldest drops the older half of the watermarks and raises minTransaction so that
// their envelopes still cannot be replayed. As a side effect, a genuine transaction with
// an ID below the new minimum is rejected too. That happens only if the transaction
// stays open while thousands of other sessions publish.
func (a *Authenticator) evictOldest() {
	transactions := make([]uint64, 0, len(a.watermarks))
	for _, m := range a.watermarks {
		transactions = append(transactions, m.transaction)
	}
	slices.Sort(transactions)
	median := transactions[len(transactions)/2]
	for pid, m := range a.watermarks {
		if m.transaction <= median {
			delete(a.watermarks, pid)
		}
	}
	a.minTransaction = max(a.minTransaction, median+1)
}

// signer computes HMAC-SHA-256 (RFC 2104). It reuses its buffers to avoid allocations,
// so it is not safe for concurrent use.
type signer struct {
	mac            hash.Hash
	text           []byte
	sum            [sha256.Size]byte
	computedDigest [2 * sha256.Size]byte
	receivedDigest [2 * sha256.Size]byte
}

func newSigner(secret []byte) *signer { return &signer{mac: hmac.New(sha256.New, secret)} }

// sign returns the digest of the text before and after an envelope's digest field. The
// result is valid only until the next call.
func (s *signer) sign(prefix, rest string) []byte {
	s.mac.Reset()
	s.text = append(append(s.text[:0], prefix...), rest...)
	_, _ = s.mac.Write(s.text) // a hash never fails
	hex.Encode(s.computedDigest[:], s.mac.Sum(s.sum[:0]))
	return s.computedDigest[:]
}

// verify checks digest in constant time.
func (s *signer) verify(prefix, rest, digest string) bool {
	n := copy(s.receivedDigest[:], digest)
	return n == len(digest) && hmac.Equal(s.sign(prefix, rest), s.receivedDigest[:n])
}
