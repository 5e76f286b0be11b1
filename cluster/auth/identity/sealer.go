//go:build linux

package identity

import (
	"cmp"
	"log/slog"
	"slices"
	"sync"
	"sync/atomic"

	"trivet/fsm"
	"trivet/internal/auth/seal"
	"trivet/internal/errs"
	commandv1 "trivet/proto/trivet/command/v1"
)

// A Sealer encrypts and decrypts secrets with the cluster's keyring.
type Sealer struct {
	dataDir string
	root    func() *fsm.Root
	log     *slog.Logger

	ring        atomic.Pointer[seal.Keyring]
	mu          sync.Mutex // serializes updates of ring
	lastMissing string     // last missing key logged; guarded by mu

	dropped  atomic.Uint64
	rotation atomic.Pointer[rotation]
}

// NewSealer returns a Sealer that starts with ring and picks up newer keys from the
// state. It stores staged keys in dataDir.
func NewSealer(ring *seal.Keyring, dataDir string, root func() *fsm.Root, log *slog.Logger) *Sealer {
	s := &Sealer{dataDir: dataDir, root: root, log: log}
	s.ring.Store(ring)
	return s
}

// Dropped returns the number of environments omitted for their size.
func (s *Sealer) Dropped() uint64 { return s.dropped.Load() }

// Ring returns the keyring, updated from the current state.
func (s *Sealer) Ring() *seal.Keyring {
	ring := s.ring.Load()
	rows := keyRows(s.root(), KindSeal)
	if upToDate(ring, rows) {
		return ring
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	ring = s.mergeKeys(s.ring.Load(), rows)
	s.ring.Store(ring)
	if missing := missingKey(ring, rows); missing != s.lastMissing {
		s.lastMissing = missing
		if missing != "" {
			s.log.Error("cannot decrypt cluster seal key", "key", missing, "hint", errs.From(unknownKey(missing)).Hint)
		}
	}
	return ring
}

// upToDate reports whether ring has every key in rows and the same active key.
func upToDate(ring *seal.Keyring, rows []*commandv1.KeyRow) bool {
	for _, row := range rows {
		id := sealKeyID(row)
		if !ring.Has(id) || (row.GetActive() && ring.Active() != id) {
			return false
		}
	}
	return true
}

// mergeKeys returns ring extended with the keys in rows that it can decrypt, oldest
// first, and switched to the active key.
func (s *Sealer) mergeKeys(ring *seal.Keyring, rows []*commandv1.KeyRow) *seal.Keyring {
	rows = slices.Clone(rows)
	slices.SortFunc(rows, func(a, b *commandv1.KeyRow) int { return cmp.Compare(a.GetCreateRevision(), b.GetCreateRevision()) })
	for _, row := range rows {
		if ring.Has(sealKeyID(row)) {
			continue
		}
		secret, err := s.openSealKey(ring, row)
		if err != nil {
			continue
		}
		if next, err := ring.With(secret); err == nil && next.Active() == sealKeyID(row) {
			ring = next
		}
	}
	for _, row := range rows {
		if !row.GetActive() {
			continue
		}
		if next, err := ring.Use(sealKeyID(row)); err == nil {
			ring = next
		}
	}
	return ring
}

// missingKey returns the ID of a key that is in rows but not in ring, or "".
func missingKey(ring *seal.Keyring, rows []*commandv1.KeyRow) string {
	for _, row := range rows {
		if !ring.Has(sealKeyID(row)) {
			return sealKeyID(row)
		}
	}
	return ""
}

// verifyKeys returns an error if this server cannot decrypt the cluster's keys.
func (s *Sealer) verifyKeys() error {
	root := s.root()
	ring := s.Ring()
	if missing := missingKey(ring, keyRows(root, KindSeal)); missing != "" {
		return unknownKey(missing)
	}
	if row := activeKey(root, KindIssuing); row != nil {
		_, err := ring.Open(row.GetId(), row.GetSealed())
		return err
	}
	return nil
}

// Digest implements engine.Secrets. The hash is keyed because data may contain
// guessable secrets.
func (s *Sealer) Digest(data []byte) []byte { return s.ring.Load().Digest(data) }

func unknownKey(id string) error {
	// Reuse the keyring's error, with its reason and hint.
	_, err := new(seal.Keyring).Use(id)
	return err
}
