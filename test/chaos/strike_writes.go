//go:build linux

package chaos

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"
)

// A write is an acknowledged write of a key that is never written again.
type write struct {
	key           string
	called, acked time.Time
	// mayBeLost is set if a repair is documented to lose the write.
	mayBeLost bool
}

// A ledger has the writes of the load of [Strike]. It is safe for concurrent use.
type ledger struct {
	mu     sync.Mutex
	writes []write // guarded by mu; in the order of their acknowledgments
}

func (l *ledger) record(key string, called time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.writes = append(l.writes, write{key: key, called: called, acked: time.Now()})
}

func (l *ledger) list() []write {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Clone(l.writes)
}

// excuse allows the loss of the writes that have been acknowledged since the given time.
func (l *ledger) excuse(since time.Time) {
	l.mu.Lock()
	defer l.mu.Unlock()
	for i, w := range l.writes {
		l.writes[i].mayBeLost = w.mayBeLost || w.acked.After(since)
	}
}

// findOutage returns the longest time between from and to in which no write was acknowledged.
func findOutage(writes []write, from, to time.Time) (longest time.Duration) {
	for _, w := range writes {
		if w.acked.After(from) && w.acked.Before(to) {
			longest, from = max(longest, w.acked.Sub(from)), w.acked
		}
	}
	return max(longest, to.Sub(from))
}

// A rollback is a restore that may or may not have happened.
type rollback struct {
	// The snapshot was taken between saving and saved.
	saving, saved time.Time
	// The key revived was deleted after the snapshot, and the key undone was written.
	revived, undone string
	// happened is set once a server or the command has said so.
	happened bool
	// fromEmpty is set if the servers are new.
	fromEmpty bool
}

// judgeKeys compares a server's keys with the writes that were acknowledged before it listed them. back may be nil.
func judgeKeys(keys map[string]bool, writes []write, back *rollback) error {
	if back == nil {
		return findLost(keys, writes)
	}
	restored := keys[back.revived]
	switch {
	case back.happened && !restored:
		return errors.New("the restore has happened, but not here")
	case back.fromEmpty && !restored:
		return findRestored(keys, writes, back)
	case restored == keys[back.undone]:
		return fmt.Errorf("a part of the restore has happened: the deleted key is back: %t; the later key is gone: %t", restored, !restored)
	case !restored:
		return findLost(keys, writes)
	}
	back.happened = true
	// The restore undoes the writes from the snapshot until some time. A later write that is still there bounds that time.
	i := slices.IndexFunc(writes, func(w write) bool { return keys[w.key] && w.called.After(back.saved) })
	return findLost(keys, slices.DeleteFunc(slices.Clone(writes), func(w write) bool {
		return w.acked.After(back.saving) && (i < 0 || w.called.Before(writes[i].acked))
	}))
}

func findLost(keys map[string]bool, writes []write) error {
	for _, w := range writes {
		if !keys[w.key] && !w.mayBeLost {
			return fmt.Errorf("%s is gone, which was acknowledged at %s", w.key, w.acked.Format(timeOfDay))
		}
	}
	return nil
}

// findRestored returns an error if new servers, which have not restored the snapshot, have one of its keys.
func findRestored(keys map[string]bool, writes []write, back *rollback) error {
	for _, w := range writes {
		if keys[w.key] && w.acked.Before(back.saving) {
			return fmt.Errorf("a part of the restore has happened: %s is back, but not %s", w.key, back.revived)
		}
	}
	return nil
}
