// Package progress finds work that hangs on the path of a connection.
//
// Only marked stretches of code are watched. Such a stretch depends on this process alone, so one that
// does not end has hit a bug. All other code may wait for a peer, for as long as that likes.
package progress

import (
	"context"
	"runtime/pprof"
	"strings"
	"sync/atomic"
)

// A stretch that begins is counted in running[current]. The other counter only falls, and reaches zero
// unless a stretch hangs. That needs no lock, clock or allocation.
var (
	current atomic.Uint32
	running [2]atomic.Int64
)

// A Stretch is watched work of one goroutine.
type Stretch struct{ count *atomic.Int64 }

// Watch marks the rest of the calling function, which must not wait for a peer, a disk or a timer:
//
//	defer progress.Watch().End()
func Watch() Stretch {
	s := Stretch{&running[current.Load()]}
	s.count.Add(1)
	return s
}

// End must be called exactly once.
func (s Stretch) End() { s.count.Add(-1) }

// WatchOverrun is like [Watch] for a function that may wait for anything, but only until ctx is done.
// The stretch begins then. The caller must defer end.
func WatchOverrun(ctx context.Context) (end func()) {
	ended := make(chan struct{})
	stop := context.AfterFunc(ctx, func() {
		defer Watch().End()
		<-ended
	})
	return func() {
		stop()
		close(ended)
	}
}

// Advance reports whether all stretches that were running when it last returned true have ended.
func Advance() bool {
	previous := 1 - current.Load()
	if running[previous].Load() > 0 {
		return false
	}
	current.Store(previous)
	return true
}

// maxStackBytes keeps the result of AllStacks within the log's queue.
const maxStackBytes = 256 << 10

// AllStacks returns the distinct stacks of all goroutines, the most frequent first. The result may be truncated.
func AllStacks() string {
	var profile strings.Builder
	_ = pprof.Lookup("goroutine").WriteTo(&profile, 1) // a Builder does not fail
	return profile.String()[:min(profile.Len(), maxStackBytes)]
}
