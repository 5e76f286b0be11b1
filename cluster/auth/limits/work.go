//go:build linux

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
	// maxHandlers is the number of an account's calls that are in [Meter] at once. Each has a thread.
	maxHandlers = 64
	// callTime is the CPU time that counts as one call. The default rate buys an eighth of a core.
	callTime = 250 * time.Microsecond
	// socketBytes is the buffer of each direction of a kept socket. It allows 40 Mbit/s at 50 ms.
	socketBytes = 256 << 10
	// datagramBytes holds the largest datagram.
	datagramBytes = 64 << 10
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
	a := c.payer()
	used, err := c.runInTurn(ctx, a, a.turns, f)
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	c.workTime += used
	a.spendWork(time.Now(), float64(used)/float64(callTime))
	return err
}

// Meter is like [Work] for an f that may wait, propose commands and call Work. An account has many
// more turns for it. The handler of every unary call runs in it, so that no work is free because
// nobody foresaw its cost. Within Meter or [Delegate], and for servers, nodes, operators and
// callers without a certificate or a token, it only runs f.
func Meter(ctx context.Context, f func() error) error {
	c := callOf(ctx)
	if c == nil || c.delegated {
		return f()
	}
	a, l := c.payer(), c.conn.limiter
	isTenant := a.class == Granted || a.class == Ungranted
	if !isTenant || !c.metered.CompareAndSwap(false, true) {
		return f()
	}
	defer c.metered.Store(false)
	l.mu.Lock()
	paid := c.workTime
	l.mu.Unlock()
	used, err := c.runInTurn(ctx, a, a.handlers, f)
	l.mu.Lock()
	defer l.mu.Unlock()
	// The call's own price covers callTime.
	if unpaid := used - (c.workTime - paid) - callTime; unpaid > 0 {
		a.spendWork(time.Now(), float64(unpaid)/float64(callTime))
	}
	return err
}

// Busy declares that the handler of a watch has begun to work on a state, which stays in memory
// meanwhile. The caller can slow that work, for example through its access reviews, so its
// connection is closed unless the handler sends a message or calls [Idle] within about a minute.
// Outside an RPC it does nothing.
func Busy(ctx context.Context) { callOf(ctx).setBusy(true) }

// Idle declares that the handler of a watch waits for the next state.
func Idle(ctx context.Context) { callOf(ctx).setBusy(false) }

func (c *call) setBusy(busy bool) {
	if c == nil {
		return
	}
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	c.busy, c.busyFor = busy, 0
}

// payer returns the account for the work of c.
func (c *call) payer() *account {
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	if c.conn.account == nil {
		return c.conn.limiter.accountOf(c.party) // closing the connection must not make work free
	}
	return c.conn.account
}

// runInTurn runs f in one of turns, once a is out of debt, and returns its CPU time.
func (c *call) runInTurn(ctx context.Context, a *account, turns chan struct{}, f func() error) (time.Duration, error) {
	err := c.wait(ctx, func(ctx context.Context) error { return c.conn.limiter.takeTurn(ctx, a, turns) })
	switch {
	case err == nil:
	case ctx.Err() != nil:
		return 0, ctx.Err()
	default:
		return 0, errs.Errorf(codes.Unavailable, "%s has more work in progress than this server can do for it in %s", a.party, maxWait).
			WithHint("make fewer calls, or raise limits.callsPerSecond on the servers")
	}
	defer func() {
		<-turns
		c.addWait(0)
	}()
	return timeCPU(f)
}

// wait runs f with a context that ends once the call has waited for maxWait in all.
func (c *call) wait(ctx context.Context, f func(context.Context) error) error {
	l, start := c.conn.limiter, time.Now()
	l.mu.Lock()
	if start.Sub(c.lastTurn) > sweepInterval {
		c.waited = 0 // the handler was idle, and has a new state
	}
	left := maxWait - c.waited
	l.mu.Unlock()
	ctx, cancel := context.WithTimeout(ctx, left)
	defer cancel()
	// A wait that fails counts too, because the handler may ignore the error and go on.
	defer func() { c.addWait(time.Since(start)) }()
	return f(ctx)
}

func (c *call) addWait(d time.Duration) {
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	c.waited += d
	c.lastTurn = time.Now()
}

// takeTurn adds an element to turns, and waits until a is out of debt.
func (l *Limiter) takeTurn(ctx context.Context, a *account, turns chan struct{}) error {
	select {
	case turns <- struct{}{}:
	case <-ctx.Done():
		return ctx.Err()
	}
	l.mu.Lock()
	debt := time.Until(a.workPaidAt)
	l.mu.Unlock()
	if debt < minDelay {
		return nil
	}
	err := retry.Sleep(ctx, debt)
	if err != nil {
		<-turns
	}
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

// KeepWindow charges a user's tunnel to a pod for the flow-control window of the streams that
// continue it, until release is called or the call ends. Those belong to a node or a server, and
// fill up when either end does not read.
//
// Stock clients on the compat port are exempt, because they need far more tunnels than that allows.
func KeepWindow(ctx context.Context) (release func(), err error) {
	c := callOf(ctx)
	if c == nil || c.conn.plaintext || c.party.class == System {
		return func() {}, nil
	}
	const size = 2 * streamWindowBytes // see bufferSize
	l := c.conn.limiter
	l.mu.Lock()
	defer l.mu.Unlock()
	if a := c.conn.account; a != nil {
		if err := a.checkRoom(size); err != nil {
			l.refused["memory"]++
			return nil, err
		}
	}
	c.partBytes += size
	c.recharge()
	return func() {
		l.mu.Lock()
		defer l.mu.Unlock()
		c.partBytes -= size
		c.recharge()
	}, nil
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

// readBytes is the buffer with which a tunnel waits for its socket.
const readBytes = 72 << 10

// KeepSocket charges the caller of an RPC for the kernel's buffers of a connection that its
// handler has opened, until the call ends. They are measured only once a second, so it also
// limits their size. The handler must use the result in place of conn.
func KeepSocket(ctx context.Context, conn net.Conn) net.Conn {
	c := callOf(ctx)
	if c == nil {
		return conn
	}
	sockets := socketsOf(conn)
	if tcp, ok := conn.(*net.TCPConn); ok {
		// These fail only for a closed socket.
		_ = tcp.SetReadBuffer(socketBytes)
		_ = tcp.SetWriteBuffer(socketBytes)
		conn = keptConn{tcp, c.conn.Holding}
		c.conn.limiter.mu.Lock()
		c.partBytes += readBytes
		c.recharge()
		c.conn.limiter.mu.Unlock()
	}
	if udp, ok := conn.(*net.UDPConn); ok {
		// The kernel reports only the first datagram of a queue, so the whole is charged at once.
		_ = udp.SetReadBuffer(datagramBytes)
		c.conn.limiter.mu.Lock()
		c.partBytes += (queuedFactor + 1) * datagramBytes // the handler has a buffer too
		c.recharge()
		c.conn.limiter.mu.Unlock()
	}
	c.conn.limiter.mu.Lock()
	defer c.conn.limiter.mu.Unlock()
	// inspect reads the list without the lock, so it is replaced and never modified.
	c.conn.sockets = slices.Concat(c.conn.sockets, sockets)
	context.AfterFunc(ctx, func() {
		c.conn.limiter.mu.Lock()
		defer c.conn.limiter.mu.Unlock()
		c.conn.sockets = slices.DeleteFunc(slices.Clone(c.conn.sockets), func(s syscall.RawConn) bool { return slices.Contains(sockets, s) })
	})
	return conn
}

// A keptConn calls [Holding.Flush] when it is closed.
type keptConn struct {
	*net.TCPConn
	holding *Holding
}

// NetConn returns the socket, which may be closed directly to reset it.
func (c keptConn) NetConn() net.Conn { return c.TCPConn }

// Close implements net.Conn.
func (c keptConn) Close() error {
	c.holding.Flush(c.TCPConn)
	return c.TCPConn.Close()
}
