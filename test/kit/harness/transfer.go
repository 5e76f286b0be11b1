//go:build linux

package harness

import (
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trivet/dev/launch"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// StartEcho starts an in-process TCP echo server and returns its port. The server
// stops when the test ends.
func StartEcho(t testing.TB) int {
	t.Helper()
	return StartEchoIn(t, new(netnstest.Namespace))
}

// StartEchoIn is like [StartEcho] but listens on the loopback address of ns.
func StartEchoIn(t testing.TB, ns *netnstest.Namespace) int {
	t.Helper()
	ln, err := launch.Listen(ns.NS, "127.0.0.1")
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	wg.Go(func() {
		for {
			c, err := ln.Accept()
			if err != nil {
				return
			}
			wg.Go(func() {
				_, _ = io.Copy(c, c) // the peer detects any error
				c.Close()
			})
		}
	})
	t.Cleanup(func() { ln.Close(); wg.Wait() })
	return ln.Addr().(*net.TCPAddr).Port
}

// Transfers is a set of bulk transfers through an echo server. Each sends random
// bytes and verifies the checksum of the reply.
type Transfers struct {
	received atomic.Int64
	started  atomic.Int64
	results  chan transferResult
	count    int
	// gate, if not nil, blocks readers after their first read until it is closed.
	gate <-chan struct{}
	// hold, if not nil, blocks writers halfway until it is closed.
	hold <-chan struct{}
}

type transferResult struct {
	stall time.Duration
	err   error
}

// StartTransfers starts count transfers of size bytes each.
func StartTransfers(ctx context.Context, count, size int, downstreams ...*Downstream) *Transfers {
	return new(Transfers).start(ctx, count, size, downstreams)
}

// StartStalledTransfers is like [StartTransfers], but each reader blocks after its
// first read until gate is closed.
func StartStalledTransfers(ctx context.Context, gate <-chan struct{}, count, size int, downstreams ...*Downstream) *Transfers {
	return (&Transfers{gate: gate}).start(ctx, count, size, downstreams)
}

// StartHeldTransfers is like [StartTransfers], but sends the second half of each
// transfer only once hold is closed, so that none can finish before a fault.
func StartHeldTransfers(ctx context.Context, hold <-chan struct{}, count, size int, downstreams ...*Downstream) *Transfers {
	return (&Transfers{hold: hold}).start(ctx, count, size, downstreams)
}

func (x *Transfers) start(ctx context.Context, count, size int, downstreams []*Downstream) *Transfers {
	x.results, x.count = make(chan transferResult, count), count
	for i := range count {
		go func() {
			r := transferResult{}
			r.stall, r.err = x.transfer(ctx, downstreams[i%len(downstreams)], size, uint64(i))
			x.results <- r
		}()
	}
	return x
}

// AwaitBytes waits until the transfers have received n bytes in total.
func (x *Transfers) AwaitBytes(ctx context.Context, n int64) error {
	return wait.Poll(ctx, func() error {
		if got := x.received.Load(); got < n {
			return fmt.Errorf("received %d of %d bytes", got, n)
		}
		return nil
	})
}

// AwaitStarted waits until every transfer has received data.
func (x *Transfers) AwaitStarted(ctx context.Context) error {
	return wait.Poll(ctx, func() error {
		if got := int(x.started.Load()); got < x.count {
			return fmt.Errorf("%d of %d transfers started", got, x.count)
		}
		return nil
	})
}

// Wait waits for all transfers to finish and returns the longest read stall of
// each.
func (x *Transfers) Wait() (stalls []time.Duration, err error) {
	var errs []error
	for range x.count {
		r := <-x.results
		stalls = append(stalls, r.stall)
		errs = append(errs, r.err)
	}
	return stalls, errors.Join(errs...)
}

func (x *Transfers) transfer(ctx context.Context, d *Downstream, size int, seed uint64) (stall time.Duration, err error) {
	conn, err := d.Dial(ctx)
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	sent, got := sha256.New(), sha256.New()
	writeErr := make(chan error, 1)
	go func() { writeErr <- x.send(ctx, conn, sent, size, seed) }()
	buf, total, last := make([]byte, 64<<10), 0, time.Now()
	for {
		n, err := conn.Read(buf)
		now := time.Now()
		stall, last = max(stall, now.Sub(last)), now
		got.Write(buf[:n])
		if total == 0 && n > 0 {
			x.started.Add(1)
		}
		total += n
		x.received.Add(int64(n))
		if x.gate != nil {
			<-x.gate
		}
		if errors.Is(err, io.EOF) {
			break
		}
		if err != nil {
			return stall, fmt.Errorf("transfer %d, after %d of %d bytes: %w", seed, total, size, err)
		}
	}
	if err := <-writeErr; err != nil {
		return stall, fmt.Errorf("transfer %d: %w", seed, err)
	}
	if total != size || string(sent.Sum(nil)) != string(got.Sum(nil)) {
		return stall, fmt.Errorf("transfer %d: the %d bytes received differ from the %d sent", seed, total, size)
	}
	return stall, nil
}

// send writes size random bytes to conn and to digest, and then half-closes conn. It stops halfway while x is held.
func (x *Transfers) send(ctx context.Context, conn *Conn, digest io.Writer, size int, seed uint64) error {
	src := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8), 1})
	dst := io.MultiWriter(conn, digest)
	n, err := io.CopyN(dst, src, int64(size/2))
	if x.hold != nil {
		select {
		case <-x.hold:
		case <-ctx.Done():
		}
	}
	if err == nil {
		_, err = io.CopyN(dst, src, int64(size)-n)
	}
	return errors.Join(err, conn.Conn.(*net.TCPConn).CloseWrite())
}
