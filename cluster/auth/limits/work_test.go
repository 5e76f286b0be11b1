//go:build linux

package limits

import (
	"context"
	"errors"
	"io"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/mem"

	"trivet/internal/errs"
	"trivet/internal/retry"
	"trivet/test/kit/wait"
)

// newCallOf returns the context of a running call of a tenant with a grant.
func newCallOf(t *testing.T, l *Limiter, tenant string) context.Context {
	c := newCall(&conn{Holding: l.newHolding(party{Granted, tenant})})
	if err := c.begin(false); err != nil {
		t.Fatal(err)
	}
	return context.WithValue(t.Context(), callKey{}, c)
}

func TestWorkTakesTurnsByTenant(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, release := New(Config{}, Callers{}), make(chan struct{})
		var started atomic.Int32
		var wg sync.WaitGroup
		work := func(tenant string) {
			ctx := newCallOf(t, l, tenant)
			wg.Go(func() {
				_ = Work(ctx, func() error {
					started.Add(1)
					<-release
					return nil
				})
			})
		}
		for range 100 {
			work("a")
		}
		work("b")
		synctest.Wait()
		if n := started.Load(); n != maxWorkers+1 {
			t.Errorf("%d computations run at once, want %d of one tenant and the other's", n, maxWorkers)
		}
		close(release)
		wg.Wait()
	})
}

func TestWorkIsPaidFor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		// At this rate, the burst is half a millisecond of CPU time. The clock is the bubble's.
		l := New(Config{CallsPerSecond: 1}, Callers{})
		waitFor := func(ctx context.Context) time.Duration {
			start := time.Now()
			_ = Work(ctx, func() error {
				for end := threadTime() + 20*callTime; threadTime() < end; {
					continue
				}
				return nil
			})
			return time.Since(start)
		}
		first := newCallOf(t, l, "a")
		callOf(first).conn.Release() // as if the caller had left
		if waited := waitFor(first); waited != 0 {
			t.Errorf("the first work waited %s", waited)
		}
		if waited := waitFor(newCallOf(t, l, "b")); waited != 0 {
			t.Errorf("another tenant waited %s", waited)
		}
		if waited, want := waitFor(newCallOf(t, l, "a")), 20*time.Second-burst; waited < want {
			t.Errorf("further work waited %s, want at least %s", waited, want)
		}
	})
}

func TestUnforeseenWorkIsPaidFor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(Config{CallsPerSecond: 1}, Callers{})
		spin := func() error {
			for end := threadTime() + 20*callTime; threadTime() < end; {
				continue
			}
			return nil
		}
		ctx := newCallOf(t, l, "a")
		_ = Meter(ctx, func() error { return errors.Join(Work(ctx, spin), Meter(ctx, spin)) })
		start := time.Now()
		_ = Meter(newCallOf(t, l, "b"), spin)
		if waited := time.Since(start); waited != 0 {
			t.Errorf("another tenant waited %s", waited)
		}
		_ = Meter(newCallOf(t, l, "a"), spin)
		if waited, want := time.Since(start), 39*time.Second-burst; waited < want {
			t.Errorf("the next call waited %s, want at least %s", waited, want)
		}
	})
}

func TestCallsCannotHoldAStateForLong(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l, release := New(Config{}, Callers{}), make(chan struct{})
		defer close(release)
		block := func() error {
			<-release
			return nil
		}
		for range maxWorkers {
			ctx := newCallOf(t, l, "a")
			go func() { _ = Work(ctx, block) }()
		}
		watch := callOf(newCallOf(t, l, "a"))
		go func() { _ = watch.send(t.Context(), block) }()
		synctest.Wait()
		if err := Work(newCallOf(t, l, "a"), block); errs.Code(err) != codes.Unavailable {
			t.Errorf("a call without a turn: %v", err)
		}

		l.mu.Lock()
		defer l.mu.Unlock()
		for range maxWait / sweepInterval {
			watch.moved += minProgress // the caller keeps sending
			if watch.hasStalled() {
				t.Fatal("the watch ended early")
			}
		}
		if !watch.hasStalled() {
			t.Error("a watch that its caller does not read goes on")
		}
	})
}

func TestSlowWatchCannotHoldAState(t *testing.T) {
	ctx := newCallOf(t, New(Config{}, Callers{}), "a")
	nothing := func() error { return nil }
	// Each turn follows a pause, as if for a slow access review.
	endsWithin := func(d time.Duration) (ended bool) {
		for range d / sweepInterval {
			callOf(ctx).lastTurn = time.Time{}
			_ = Work(ctx, nothing)
			ended = ended || callOf(ctx).hasStalled()
		}
		return ended
	}
	Busy(ctx)
	for range 3 {
		if endsWithin(maxWait) {
			t.Fatal("a watch that sends messages has ended")
		}
		_ = callOf(ctx).send(ctx, nothing)
	}
	Idle(ctx)
	if endsWithin(2 * maxWait) {
		t.Fatal("an idle watch has ended")
	}
	Busy(ctx)
	if !endsWithin(2 * maxWait) {
		t.Error("a watch goes on working on one state")
	}
}

func TestKeptMemoryIsCharged(t *testing.T) {
	l := New(Config{MemoryMiB: 96}, Callers{})
	const size = 5 << 20
	first, second, third := newCallOf(t, l, "a"), newCallOf(t, l, "a"), newCallOf(t, l, "a")
	for _, ctx := range []context.Context{first, first, second, newCallOf(t, l, "b")} {
		if err := Keep(ctx, size); err != nil {
			t.Fatal(err)
		}
	}
	if err := Keep(third, size); errs.Code(err) != codes.ResourceExhausted {
		t.Errorf("15 MiB in an account of 12: %v", err)
	}
	callOf(first).open = false
	callOf(first).finish(false)
	if err := Keep(third, size); err != nil {
		t.Errorf("after a call has ended: %v", err)
	}
}

func TestPartsAddUp(t *testing.T) {
	l := New(Config{MemoryMiB: 96}, Callers{})
	ctx := newCallOf(t, l, "a")
	for _, name := range []string{"one", "one", "two", "one"} {
		if err := KeepPart(ctx, name, 5<<20); err != nil {
			t.Fatal(err)
		}
	}
	if err := KeepPart(ctx, "three", 5<<20); errs.Code(err) != codes.ResourceExhausted {
		t.Errorf("15 MiB in an account of 12: %v", err)
	}
}

func TestTunnelsPayForTheirOtherStreams(t *testing.T) {
	l := New(Config{MemoryMiB: 96}, Callers{})
	var release func()
	for range 4 {
		var err error
		release, err = KeepWindow(newCallOf(t, l, "a"))
		if err != nil {
			t.Fatal(err)
		}
	}
	fifth := newCallOf(t, l, "a")
	if _, err := KeepWindow(fifth); errs.Code(err) != codes.ResourceExhausted {
		t.Errorf("10 MiB in an account that admits new work up to 9: %v", err)
	}
	release()
	if _, err := KeepWindow(fifth); err != nil {
		t.Errorf("after a tunnel has ended: %v", err)
	}
}

func TestDialedSocketsAreCharged(t *testing.T) {
	listener, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer listener.Close()
	dialed, err := net.Dial("tcp", listener.Addr().String()) // nothing reads it
	if err != nil {
		t.Fatal(err)
	}
	defer dialed.Close()
	l := New(Config{}, Callers{})
	ctx, end := context.WithCancel(newCallOf(t, l, "a"))
	defer end()
	kept := KeepSocket(ctx, dialed)
	go func() { _, _ = dialed.Write(make([]byte, 8<<20)) }()
	isCharged := func() bool {
		callOf(ctx).conn.inspect()
		return l.Stats().Bytes["granted"] > socketBytes/2
	}
	wait.Until(t, "the unsent bytes are charged", isCharged)
	end()
	wait.Until(t, "the charge ends with the call", func() bool { return !isCharged() })

	_ = kept.Close()
	closedBytes := func() int64 {
		used, _ := l.closed.Usage()
		return used.Bytes
	}
	wait.Until(t, "the closed socket is charged", func() bool { return closedBytes() > socketBytes/2 })
	peer, err := listener.Accept()
	if err != nil {
		t.Fatal(err)
	}
	defer peer.Close()
	if _, err := io.Copy(io.Discard, peer); err != nil {
		t.Errorf("read the rest: %v", err)
	}
	wait.Until(t, "the charge ends with the delivery", func() bool { return closedBytes() == 0 })
}

func TestTinyTunnelMessagesArePaidFor(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const rate = 10
		ctx := newCallOf(t, New(Config{CallsPerSecond: rate}, Callers{}), "a")
		c := callOf(ctx)
		c.method = tunnel
		limit := int(2 * rate * (burst + time.Second).Seconds() / messageCost)
		var sent int
		for start := time.Now(); time.Since(start) < time.Second && sent <= limit; sent++ {
			_ = c.send(ctx, func() error {
				c.queue(1)
				return nil
			})
		}
		if sent > limit {
			t.Errorf("a tunnel sent more than %d messages in a second", limit)
		}
	})
}

// sparseCodec encodes every message as one byte in a large buffer.
type sparseCodec struct{ encoding.CodecV2 }

func (sparseCodec) Marshal(any) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(make([]byte, 1, 64<<10))}, nil
}

func TestUnreadSmallMessagesAreCharged(t *testing.T) {
	const messages = 100
	c := callOf(newCallOf(t, New(Config{}, Callers{}), "a"))
	c.open = true
	c.recharge()
	before := c.charged
	for range messages {
		data, err := meteredCodec{sparseCodec{}}.Marshal(&envelope{call: c})
		if err != nil || cap(data[0].ReadOnlyData()) > messageBytes {
			t.Fatalf("Marshal keeps a large buffer, or fails: %v", err)
		}
	}
	if got := c.charged - before; got < messages*messageBytes {
		t.Errorf("%d queued messages are charged %d bytes", messages, got)
	}
	c.markSent(4)
	c.markSent(messages*(prefixBytes+1) - 4)
	if got := c.charged - before; got >= messageBytes {
		t.Errorf("%d bytes are still charged after the last was written", got)
	}
}

func TestDisconnectingForgivesNothing(t *testing.T) {
	for name, owe := range map[string]func(*account){
		"a running handler": func(a *account) { a.handlers <- struct{}{} },
		"a delegated call":  func(a *account) { a.delegated <- struct{}{} },
		"unpaid work":       func(a *account) { a.workPaidAt = time.Now().Add(time.Hour) },
	} {
		l, who := New(Config{}, Callers{}), party{Granted, "mallory"}
		a := l.accountOf(who)
		owe(a)
		l.settle()
		if l.accountOf(who) != a {
			t.Errorf("an account with %s was forgotten", name)
		}
	}
}

func TestDelegatedCallsCostTheUser(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const mallory, alice = "spiffe://c/client/mallory", "spiffe://c/client/alice"
		l := New(Config{MemoryMiB: 96, CallsPerSecond: 10}, Callers{})
		node := newCall(&conn{Holding: l.newHolding(party{System, "node a"})})
		ctx := context.WithValue(t.Context(), callKey{}, node)
		callsInASecond := func(subject string) (n int) {
			for start := time.Now(); time.Since(start) < time.Second && n < 10_000; n++ {
				_ = Delegate(ctx, subject, "", func(context.Context) error { return nil })
			}
			return n
		}
		first, second := callsInASecond(mallory), callsInASecond(mallory)
		if limit := int(10/delegatedCost) + 2; second > limit {
			t.Errorf("a user made %d calls in a second, want at most %d", second, limit)
		}
		if other := callsInASecond(alice); other < first/2 {
			t.Errorf("another user of the node made %d calls, and the first one %d", other, first)
		}
		err := Delegate(ctx, mallory, "", func(ctx context.Context) error { return Keep(ctx, 13<<20) })
		if errs.Code(err) != codes.ResourceExhausted {
			t.Errorf("13 MiB in an account of 12: %v", err)
		}
		if held := l.Stats().Bytes["granted"]; held != 0 {
			t.Errorf("%d bytes leaked", held)
		}
	})
}

func TestPodsCostTheirNamespace(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(Config{MemoryMiB: 96}, Callers{})
		node := newCall(&conn{Holding: l.newHolding(party{System, "node a"})})
		node.party = party{System, "node a"}
		ctx := context.WithValue(t.Context(), callKey{}, node)
		if err := Keep(ctx, 1<<20); err != nil {
			t.Fatal(err)
		}
		// nest keeps registrations in progress until one is refused.
		var nest func(namespace string) int
		nest = func(namespace string) (n int) {
			_ = ChargeNamespace(ctx, namespace, func(context.Context) error {
				n = 1 + nest(namespace)
				return nil
			})
			return n
		}
		start := time.Now()
		if n := nest("mallory"); n == 0 || n > 12 {
			t.Errorf("%d registrations of 1 MiB ran at once in an account of 12", n)
		}
		for range 100 {
			_ = ChargeNamespace(ctx, "mallory", func(context.Context) error { return nil })
		}
		if time.Since(start) == 0 {
			t.Error("100 MiB of registrations were not slowed down")
		}
		DropRequest(ctx)
		if held := l.Stats().Bytes; held["granted"] != 0 || held["system"] >= 1<<20 {
			t.Errorf("the accounts still hold %v", held)
		}
	})
}

// A tenant could otherwise gather the watches of many callers by granting each in turn.
func TestMovedWatchesCount(t *testing.T) {
	l := New(Config{}, Callers{})
	full, moved := l.newHolding(party{Granted, "a"}), l.newHolding(party{Ungranted, "a"})
	l.mu.Lock()
	defer l.mu.Unlock()
	full.addWatches(int(full.account.pool.accountWatches))
	moved.addWatches(1)
	moved.move(party{Granted, "a"})
	if moved.ended.Err() == nil || full.ended.Err() != nil {
		t.Errorf("the moved connection ended with %v, and the other with %v; want only the first to end", moved.ended.Err(), full.ended.Err())
	}
}

func TestIgnoredTimeoutsGiveNoMoreTime(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		l := New(Config{}, Callers{})
		c := newCall(&conn{Holding: l.newHolding(party{Granted, "mallory"})})
		start := time.Now()
		for range 128 {
			_ = c.wait(t.Context(), func(ctx context.Context) error { return retry.Sleep(ctx, 40*time.Second) })
		}
		if took := time.Since(start); took > maxWait {
			t.Errorf("the handler held its state for %s, want at most %s", took, maxWait)
		}
	})
}
