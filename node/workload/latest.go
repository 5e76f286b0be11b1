//go:build linux

package workload

import (
	"sync"

	"trivet/internal/notify"
)

// Latest publishes a source's current set to any number of readers. Use [NewLatest]
// to create one.
type Latest struct {
	mu      sync.Mutex
	set     *Set          // guarded by mu
	changed notify.Signal // broadcast when set is replaced
}

// NewLatest returns a Latest that holds set.
func NewLatest(set *Set) *Latest { return &Latest{set: set} }

// Get implements Source.
func (l *Latest) Get() (*Set, <-chan struct{}) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.set, l.changed.Next()
}

// Put replaces the set.
func (l *Latest) Put(set *Set) {
	l.mu.Lock()
	defer l.mu.Unlock()
	l.set = set
	l.changed.Broadcast()
}
