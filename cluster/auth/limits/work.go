package limits

import (
	"context"
	"runtime"
	"time"

	"golang.org/x/sys/unix"

	"trivet/internal/retry"
)

const (
	// maxWorkers is the number of computations that an account runs at once. It bounds the
	// memory that they take before it is charged.
	maxWorkers = 2
	// callTime is the CPU time that counts as one call. The default rate buys an eighth of a core.
	callTime = 250 * time.Microsecond
)

// Work runs f for the caller of an RPC, and charges the CPU time that it takes. It first waits
// for a turn, and until the caller's earlier work is paid for. It returns the error of f or ctx.
// Outside an RPC it only runs f.
//
// Work is for whatever grows with the cluster's state. If f waits, so does the tenant's other
// work. It must not call Work, or propose a command.
func Work(ctx context.Context, f func() error) error {
	c := callOf(ctx)
	if c == nil {
		return f()
	}
	l := c.conn.limiter
	l.mu.Lock()
	a := c.conn.account
	if a == nil {
		a = l.accountOf(c.party) // closing the connection must not make work free
	}
	l.mu.Unlock()
	return l.work(ctx, a, a.turns, f)
}

// work runs f in one of turns, once a is out of debt, and charges its CPU time.
func (l *Limiter) work(ctx context.Context, a *account, turns chan struct{}, f func() error) error {
	select {
	case turns <- struct{}{}:
		defer func() { <-turns }()
	case <-ctx.Done():
		return ctx.Err()
	}
	l.mu.Lock()
	debt := time.Until(a.workPaidAt)
	l.mu.Unlock()
	if debt >= minDelay {
		if err := retry.Sleep(ctx, debt); err != nil {
			return err
		}
	}
	used, err := timeCPU(f)
	l.mu.Lock()
	defer l.mu.Unlock()
	a.spendWork(time.Now(), float64(used)/float64(callTime))
	return err
}

// timeCPU returns the CPU time of f. Unlike the clock's time, it does not grow with the load
// that others cause.
func timeCPU(f func() error) (time.Duration, error) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	start := threadTime()
	err := f()
	return threadTime() - start, err
}

func threadTime() time.Duration {
	var t unix.Timespec
	_ = unix.ClockGettime(unix.CLOCK_THREAD_CPUTIME_ID, &t) // Linux always has this clock
	return time.Duration(t.Nano())
}

// spendWork charges work that is worth a number of calls. Further work waits only for this debt:
// that of frames never ends while many connections take turns at the tenant's rate.
func (a *account) spendWork(now time.Time, calls float64) {
	a.spend(now, calls)
	if saved := now.Add(-burst); a.workPaidAt.Before(saved) {
		a.workPaidAt = saved
	}
	a.workPaidAt = a.workPaidAt.Add(time.Duration(calls / a.pool.rate * float64(time.Second)))
}

// Keep charges the caller of an RPC for n bytes that its handler keeps, until the call ends.
// Only the largest n of a call counts. If the caller has no room, Keep returns an error, and
// the handler must drop the memory. Outside an RPC it does nothing.
func Keep(ctx context.Context, n int) error {
	c := callOf(ctx)
	if c == nil {
		return nil
	}
	l := c.conn.limiter
	l.mu.Lock()
	defer l.mu.Unlock()
	if a := c.conn.account; a != nil && n > c.working {
		// Unlike a new call, this one may take the account's reserve.
		if float64(a.bytes+n-c.working) > a.pool.accountBytes {
			l.refused["memory"]++
			return a.errFull()
		}
		c.working = n
		c.recharge()
	}
	return ctx.Err()
}
