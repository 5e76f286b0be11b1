package inspector

import (
	"cmp"
	"context"
	"fmt"
	"sync"
	"time"

	"trivet/client/capture"
	"trivet/internal/timing/retry"
)

const (
	// saveInterval is the usual time for which a request is only in memory.
	saveInterval = 200 * time.Millisecond
	// Under load, the interval grows so that saving takes one part in saveShare of the time,
	// and writes saveRate bytes a second.
	saveShare, saveRate = 100, 2 << 20
	// maxSaveInterval bounds the effect of a slow disk or a suspended process.
	maxSaveInterval = 30 * time.Second
	pruneInterval   = time.Minute
)

// A saver copies a store to an archive. Traffic never waits for it: a request that is
// evicted between two passes is not saved.
type saver struct {
	store   *capture.Store
	archive archive
	run     string
	// keepsEvicted leaves the files of the requests that the store has evicted.
	keepsEvicted bool
	// warn is called for the first failure.
	warn   func(error)
	warned sync.Once

	mu sync.Mutex
	// files has the numbers of the requests that may have a file, and whether it is current.
	files map[uint64]bool // guarded by mu
}

// loop saves until ctx is done, and once more then.
func (s *saver) loop(ctx context.Context) {
	pause, pruned := saveInterval, time.Now()
	for running := true; running; {
		running = retry.Sleep(ctx, pause) == nil
		start, changed := time.Now(), s.store.NextChange()
		size, err := s.save()
		pause = min(maxSaveInterval, max(saveInterval, saveShare*time.Since(start), time.Duration(size)*time.Second/saveRate))
		if !running || time.Since(pruned) > pruneInterval {
			_, pruneErr := s.archive.prune()
			pruned, err = time.Now(), cmp.Or(err, pruneErr)
		}
		if err != nil {
			s.warned.Do(func() { s.warn(err) })
			continue // the next pass tries again
		}
		select {
		case <-changed:
		case <-time.After(pruneInterval):
		case <-ctx.Done():
		}
	}
}

// save brings the archive up to date and returns the number of bytes written.
func (s *saver) save() (size int, err error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	changed, removed := s.store.Changed()
	for number, current := range s.files {
		switch {
		case number <= removed && s.keepsEvicted:
			delete(s.files, number)
		case number <= removed:
			_ = s.archive.remove(formatID(s.run, number)) // prune reports a lasting failure
			delete(s.files, number)
		case !current:
			changed = append(changed, number)
		}
	}
	if len(changed) == 0 {
		return 0, nil
	}
	err = s.archive.create() // the user may have removed it
	for _, number := range changed {
		if err != nil {
			break
		}
		if data := s.store.Encode(number); data != nil {
			err = s.archive.write(formatID(s.run, number), data)
			s.files[number], size = err == nil, size+len(data)
		}
	}
	if err != nil {
		return size, fmt.Errorf("save captured requests: %w", err)
	}
	return size, nil
}

// clear empties the store. Once it returns, no earlier request is saved again.
func (s *saver) clear() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.store.Clear()
}
