//go:build linux

package logstore

import (
	"errors"
	"fmt"
	"slices"

	"github.com/hashicorp/raft"
)

// verify reads every entry and stable value, and records the sizes.
// Gaps are allowed, because installing a snapshot can skip indexes. Raft itself checks
// that all entries after the latest snapshot exist.
func (s *Store) verify() error {
	for _, key := range stableKeys {
		if _, err := s.Get([]byte(key)); err != nil {
			return err
		}
	}
	first, err := s.FirstIndex()
	if err != nil {
		return err
	}
	last, err := s.LastIndex()
	if err != nil {
		return err
	}
	if first == 0 {
		return nil // the log is empty
	}
	// From the end, where damage matters most.
	missing, term := 0, ^uint64(0)
	defer func() { slices.Reverse(s.sizes.entries) }()
	for i := last; i >= first; i-- {
		var l raft.Log
		err := s.read(i, &l)
		switch {
		case errors.Is(err, raft.ErrLogNotFound):
			missing++
			if missing > maxGap {
				return nil
			}
			continue
		case err == nil && l.Term > term:
			err = fmt.Errorf("term %d exceeds the next entry's term %d", l.Term, term)
		}
		if err != nil {
			return corrupt(s.backend.file(), fmt.Sprintf("log entry %d", i), err)
		}
		term = l.Term
		s.sizes.entries = append(s.sizes.entries, sizedEntry{i, int64(entrySize(&l))})
		s.sizes.total += int64(entrySize(&l))
	}
	return nil
}

// maxGap is the number of missing entries after which verify stops. A snapshot
// covers everything earlier.
const maxGap = 1 << 20
