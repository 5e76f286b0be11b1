package store

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"time"

	"trivet/internal/health"
	"trivet/internal/sys/fsutil"
)

const (
	// overdueLag is the wait of a row, far beyond writeDelay, from which either the disk or the store has stalled.
	overdueLag = 10 * time.Second
	// hangTime is for how much longer the disk must take other writes before the store is blamed.
	hangTime = 20 * time.Second
)

// WatchWrites calls onHang if rows are not written although the disk works, until ctx is done.
func (s *Store) WatchWrites(ctx context.Context, onHang func()) {
	isOverdue := func(t *table) bool { return t.status().Lag > overdueLag }
	var stuck time.Duration
	health.RunClock(ctx, time.Second, func(elapsed time.Duration) {
		if !slices.ContainsFunc(s.allTables(), isOverdue) || !s.isDiskResponsive() {
			stuck = 0
			return
		}
		stuck += elapsed
		if stuck >= hangTime {
			onHang()
		}
	})
}

// isDiskResponsive reports whether a small durable write succeeds promptly. It waits while the disk stalls.
func (s *Store) isDiskResponsive() bool {
	path, start := filepath.Join(s.dir, ".probe"), time.Now()
	defer os.Remove(path)
	return fsutil.WriteFile(path, []byte{0}, 0o600) == nil && time.Since(start) < writeDelay
}
