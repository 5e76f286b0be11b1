//go:build linux

package sourceip

import (
	"errors"
	"sync/atomic"
	"time"

	"trivet/node/traffic/sockdiag"
)

const (
	// maxLookups bounds the threads that wait for the kernel.
	maxLookups = 64
	// firstTimeout is for a pod's first lookup, and repeatTimeout for one that only confirms it.
	firstTimeout, repeatTimeout = 2 * time.Second, 100 * time.Millisecond
)

var errSlowLookup = errors.New("the kernel is too slow to find the application's listener")

// A finder keeps connections from waiting long for sock_diag. Before Linux 6.9, any pod can hold
// its machine-wide mutex for seconds, and that wait cannot be interrupted.
type finder struct {
	slots chan struct{}
	// overdue counts the lookups that have timed out and are still running.
	overdue atomic.Int32
}

var listeners = newFinder()

func newFinder() *finder { return &finder{slots: make(chan struct{}, maxLookups)} }

// find returns the result of lookup, or errSlowLookup. A repeated lookup is skipped while another
// one is overdue.
func (f *finder) find(isRepeat bool, lookup func() (sockdiag.Socket, error)) (sockdiag.Socket, error) {
	timeout := firstTimeout
	if isRepeat {
		if f.overdue.Load() > 0 {
			return sockdiag.Socket{}, errSlowLookup
		}
		timeout = repeatTimeout
	}
	expired := time.After(timeout)
	select {
	case f.slots <- struct{}{}:
	case <-expired:
		return sockdiag.Socket{}, errSlowLookup
	}
	var (
		socket sockdiag.Socket
		err    error
	)
	done := make(chan struct{})
	go func() {
		socket, err = lookup()
		<-f.slots
		close(done)
	}()
	select {
	case <-done:
		return socket, err
	case <-expired:
	}
	f.overdue.Add(1)
	go func() {
		<-done
		f.overdue.Add(-1)
	}()
	return sockdiag.Socket{}, errSlowLookup
}
