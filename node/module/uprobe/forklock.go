//go:build linux

package uprobe

import (
	"errors"
	"maps"
	"runtime"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

// To add or remove a probe, the kernel visits every mapping of the file, and no process on the
// machine can fork meanwhile (dup_mmap_sem in kernel/events/uprobes.c). A pod can map a file
// hundreds of thousands of times, so each probe has a link of its own, and its owner pays.
//
// An owner may hold the lock for one part in ownerShare of the time. New probes are also refused
// once all owners together exceed one part in totalShare. An ordinary change takes 0.2 ms.
const ownerShare, totalShare = 50, 10

// holdBurst is the time that an owner, and all owners together, may save up. Tests override it.
var holdBurst = 4 * time.Second

var errMappedTooOften = errors.New("probing it would hold up the whole machine, because a pod has mapped a probed file too many times")

// changing has an element for each change in progress. Each blocks a thread, and a process that
// cannot start another one aborts.
var changing = make(chan struct{}, 64)

// forkLock is the budget of all Sets of this process.
var forkLock holdBudget

// A holdBudget records how long each owner's probes have held the lock.
type holdBudget struct {
	mu sync.Mutex
	// paidAt is when each owner's holds are paid off, and allPaidAt when all are.
	paidAt    map[string]time.Time
	allPaidAt time.Time
}

// charge runs change, which adds or removes one probe, at the expense of owner.
func (b *holdBudget) charge(owner string, change func() error) error {
	changing <- struct{}{}
	defer func() { <-changing }()
	// The clock's time would include seconds of waiting for grace periods, which harm nobody.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	start := threadTime()
	err := change()
	held := threadTime() - start

	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(b.paidAt, func(_ string, at time.Time) bool { return at.Before(now) })
	if b.paidAt == nil {
		b.paidAt = make(map[string]time.Time)
	}
	b.paidAt[owner] = now.Add(max(b.paidAt[owner].Sub(now), 0) + ownerShare*held)
	b.allPaidAt = now.Add(max(b.allPaidAt.Sub(now), 0) + totalShare*held)
	return err
}

// delay returns how long owner must wait before it removes a probe. The debts of others do not
// count, because a process that wants to write the file waits too.
func (b *holdBudget) delay(owner string) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	return max(time.Until(b.paidAt[owner].Add(-ownerShare*holdBurst)), 0)
}

// mayAttach reports whether owner may add a probe.
func (b *holdBudget) mayAttach(owner string) bool {
	if b.delay(owner) > 0 {
		return false
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	return time.Until(b.allPaidAt) <= totalShare*holdBurst
}

func threadTime() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t) // Linux always has this clock
	return time.Duration(t.Nano())
}
