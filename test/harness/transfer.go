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

	"trivet/test/wait"
)

// StartEcho starts a local process, in the test's own, that says what it hears. It
// returns its port, and ends with the test.
func StartEcho(t testing.TB) int {
	t.Helper()
	ln, err := net.Listen("tcp", "127.0.0.1:0")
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
				_, _ = io.Copy(c, c) // it ends as the visitor does
				c.Close()
			})
		}
	})
	t.Cleanup(func() { ln.Close(); wg.Wait() })
	return ln.Addr().(*net.TCPAddr).Port
}

// Transfers are connections of visitors to an echo, each of which sends random
// bytes and wants exactly those back.
type Transfers struct {
	moved   atomic.Int64
	begun   atomic.Int64
	results chan result
	count   int
	// gate, if it is not nil, is what readers wait for after the first bytes.
	gate <-chan struct{}
}

type result struct {
	stall time.Duration
	err   error
}

// StartTransfers begins count transfers of size bytes each.
func StartTransfers(ctx context.Context, count, size int, visitors ...*Downstream) *Transfers {
	return startTransfers(ctx, nil, count, size, visitors)
}

// StartStalledTransfers is StartTransfers with readers that stop after their first bytes until
// the gate is closed.
func StartStalledTransfers(ctx context.Context, gate <-chan struct{}, count, size int, visitors ...*Downstream) *Transfers {
	return startTransfers(ctx, gate, count, size, visitors)
}

func startTransfers(ctx context.Context, gate <-chan struct{}, count, size int, visitors []*Downstream) *Transfers {
	x := &Transfers{results: make(chan result, count), count: count, gate: gate}
	for i := range count {
		go func() {
			r := result{}
			r.stall, r.err = x.transfer(ctx, visitors[i%len(visitors)], size, uint64(i))
			x.results <- r
		}()
	}
	return x
}

// AwaitBytes waits until so many bytes have come back, of all together.
func (x *Transfers) AwaitBytes(ctx context.Context, n int64) error {
	return wait.Poll(ctx, func() error {
		if got := x.moved.Load(); got < n {
			return fmt.Errorf("%d of %d bytes have come back", got, n)
		}
		return nil
	})
}

// AwaitStarted waits until all have got their first bytes back.
func (x *Transfers) AwaitStarted(ctx context.Context) error {
	return wait.Poll(ctx, func() error {
		if got := int(x.begun.Load()); got < x.count {
			return fmt.Errorf("%d of %d transfers have begun", got, x.count)
		}
		return nil
	})
}

// Wait waits for the end of all, and returns the longest time that each had to wait
// for its next bytes.
func (x *Transfers) Wait() (stalls []time.Duration, err error) {
	var problems []error
	for range x.count {
		r := <-x.results
		stalls = append(stalls, r.stall)
		problems = append(problems, r.err)
	}
	return stalls, errors.Join(problems...)
}

func (x *Transfers) transfer(ctx context.Context, v *Downstream, size int, seed uint64) (stall time.Duration, err error) {
	conn, err := v.Dial(ctx)
	if err != nil {
		return 0, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	sent, got := sha256.New(), sha256.New()
	wrote := make(chan error, 1)
	go func() {
		src := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8), 1})
		_, err := io.CopyN(io.MultiWriter(conn, sent), src, int64(size))
		wrote <- errors.Join(err, conn.Conn.(*net.TCPConn).CloseWrite())
	}()
	buf, total, last := make([]byte, 64<<10), 0, time.Now()
	for {
		n, err := conn.Read(buf)
		now := time.Now()
		stall, last = max(stall, now.Sub(last)), now
		got.Write(buf[:n])
		if total == 0 && n > 0 {
			x.begun.Add(1)
		}
		total += n
		x.moved.Add(int64(n))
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
	if err := <-wrote; err != nil {
		return stall, fmt.Errorf("transfer %d: %w", seed, err)
	}
	if total != size || string(sent.Sum(nil)) != string(got.Sum(nil)) {
		return stall, fmt.Errorf("transfer %d: %d bytes came back that are not the %d that were sent", seed, total, size)
	}
	return stall, nil
}
