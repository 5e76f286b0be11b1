package limits

import (
	"context"
	"net"
	"runtime"
	"slices"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/retry"
)

const (
	// maxWorkers is the number of computations that an account runs at once. It bounds the
	// memory that they take before it is charged.
	maxWorkers = 2
	// callTime is the CPU time that counts as one call. The default rate buys an eighth of a core.
	callTime = 250 * time.Microsecond
	// socketBytes is the buffer of each direction of a kept socket. It allows 40 Mbit/s at 50 ms.
	socketBytes = 256 << 10
)

// Work runs f for the caller of an RPC, and charges the CPU time that it takes. It first waits
// for a turn, and until the caller's earlier work is paid for. It returns the error of f or ctx,
// or Unavailable if the call has waited for too long.
// Outside an RPC, and within [Delegate], it only runs f.
//
// Work is for whatever grows with the cluster's state. If f waits, so does the tenant's other
// work. It must not call Work, or propose a command.
func Work(ctx context.Context, f func() error) error {
	c := callOf(ctx)
	if c == nil || c.delegated {
		return f()
	}
	l := c.conn.limiter
	l.mu.Lock()
	a := c.conn.account
	if a == nil {
		a = l.accountOf(c.party) // closing the connection must not make work free
	}
	left := maxWait - c.waited
	l.mu.Unlock()
	start := time.Now()
	waiting, cancel := context.WithTimeout(ctx, left)
	defer cancel()
	hasRun := false
	err := l.work(waiting, a, a.turns, func() error {
		hasRun = true
		if waited := time.Since(start); waited >= minDelay {
			l.mu.Lock()
			c.waited += waited
			l.mu.Unlock()
		}
		return f()
	})
	if !hasRun && ctx.Err() == nil {
		return errs.Errorf(codes.Unavailable, "%s has more work in progress than this server can do for it in %s", a.party, maxWait).
			WithHint("make fewer calls, or raise limits.callsPerSecond on the servers")
	}
	return err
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
	if n > c.working {
		if err := c.checkGrowth(n - c.working); err != nil {
			return err
		}
		c.working = n
		c.recharge()
	}
	return ctx.Err()
}

// KeepPart is like [Keep] for one of several things that a handler keeps at once. The parts of a
// call add up, and n replaces the earlier size of the part with that name.
func KeepPart(ctx context.Context, name string, n int) error {
	c := callOf(ctx)
	if c == nil {
		return nil
	}
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	n += len(name) + headerValueBytes
	more := n - c.parts[name]
	if err := c.checkGrowth(more); err != nil {
		return err
	}
	if c.parts == nil {
		c.parts = make(map[string]int)
	}
	c.parts[name] = n
	c.partBytes += more
	c.recharge()
	return ctx.Err()
}

// checkGrowth returns an error if the caller has no room for n more bytes. Unlike a new call, a
// running one may take the account's reserve. The lock must be held.
func (c *call) checkGrowth(n int) error {
	if a := c.conn.account; a != nil && float64(a.bytes+n) > a.pool.accountBytes {
		c.conn.limiter.refused["memory"]++
		return a.errFull()
	}
	return nil
}

// KeepSocket charges the caller of an RPC for the kernel's buffers of a connection that its
// handler has opened, until the call ends. They are measured only once a second, so it also
// limits their size.
func KeepSocket(ctx context.Context, conn net.Conn) {
	c := callOf(ctx)
	if c == nil {
		return
	}
	if tcp, ok := conn.(*net.TCPConn); ok {
		// These fail only for a closed socket.
		_ = tcp.SetReadBuffer(socketBytes)
		_ = tcp.SetWriteBuffer(socketBytes)
	}
	sockets := socketsOf(conn)
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	// inspect reads the list without the lock, so it is replaced and never modified.
	c.conn.sockets = slices.Concat(c.conn.sockets, sockets)
	context.AfterFunc(ctx, func() {
		c.conn.limiter.mu.Lock()
		defer c.conn.limiter.mu.Unlock()
		c.conn.sockets = slices.DeleteFunc(slices.Clone(c.conn.sockets), func(s syscall.RawConn) bool { return slices.Contains(sockets, s) })
	})
}
