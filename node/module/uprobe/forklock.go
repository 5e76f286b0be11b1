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
// hundreds of thousands of times, so probes change one at a time and their owner pays.
const (
	// freeHold is the CPU time of a change that costs nothing. An ordinary one takes far less.
	freeHold = 10 * time.Millisecond
	// Beyond that, an owner may hold the lock for one part in holdShare of the time.
	holdShare = 50
)

// holdBurst is the time that an owner may save up. Tests override it.
var holdBurst = time.Second

var errMappedTooOften = errors.New("probing it would hold up the whole machine, because it or another file of its pod is mapped too many times")

// forkLock is the budget of all Sets of this process.
var forkLock holdBudget

// A holdBudget records how long each owner's probes have held the lock.
type holdBudget struct {
	mu sync.Mutex
	// paidAt is when each owner's holds are paid off.
	paidAt map[string]time.Time
}

// charge runs change, which adds or removes one probe, at the expense of owner.
func (b *holdBudget) charge(owner string, change func() error) error {
	// Unlike the clock's time, that of the thread leaves out the waits for grace periods.
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	start := threadTime()
	err := change()
	held := threadTime() - start - freeHold
	if held <= 0 {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	now := time.Now()
	maps.DeleteFunc(b.paidAt, func(_ string, at time.Time) bool { return at.Before(now) })
	if b.paidAt == nil {
		b.paidAt = make(map[string]time.Time)
	}
	from, owes := b.paidAt[owner]
	if !owes {
		from = now
	}
	b.paidAt[owner] = from.Add(holdShare * held)
	return err
}

// delay returns how long owner must wait before its next change.
func (b *holdBudget) delay(owner string) time.Duration {
	b.mu.Lock()
	defer b.mu.Unlock()
	return max(time.Until(b.paidAt[owner].Add(-holdShare*holdBurst)), 0)
}

func threadTime() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t) // Linux always has this clock
	return time.Duration(t.Nano())
}
