//go:build linux

package harness

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"net"
	"sync/atomic"
	"testing"
	"time"

	"trivet/test/kit/wait"
)

// EchoConns is a set of long-lived connections to an echo server. Each repeatedly
// sends random bytes and verifies the reply until Finish is called.
type EchoConns struct {
	conns []*echoConn
	stop  chan struct{}
}

type echoConn struct {
	rounds atomic.Int64
	errc   chan error
}

const (
	// echoSize is the number of bytes per round trip.
	echoSize = 16 << 10
	// echoInterval paces round trips so that many connections do not saturate the
	// CPU.
	echoInterval = 50 * time.Millisecond
)

// StartEchoConns opens count connections, spread over downstreams. They are closed
// when the test ends.
func StartEchoConns(t testing.TB, count int, downstreams ...*Downstream) *EchoConns {
	t.Helper()
	ctx := Deadline(t, startTimeout)
	x := &EchoConns{stop: make(chan struct{})}
	for i := range count {
		conn, err := downstreams[i%len(downstreams)].Dial(ctx)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		ec := &echoConn{errc: make(chan error, 1)}
		x.conns = append(x.conns, ec)
		go func() { ec.errc <- ec.run(conn, uint64(i), x.stop) }()
	}
	return x
}

func (ec *echoConn) run(conn *Conn, seed uint64, stop <-chan struct{}) error {
	random := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8), 2})
	sent, got := make([]byte, echoSize), make([]byte, echoSize)
	for {
		select {
		case <-stop:
			return closeCleanly(conn)
		default:
		}
		_, _ = random.Read(sent) // never fails
		if _, err := conn.Write(sent); err != nil {
			return fmt.Errorf("round %d: %w", ec.rounds.Load()+1, err)
		}
		if n, err := io.ReadFull(conn, got); err != nil {
			return fmt.Errorf("round %d, after %d bytes: %w", ec.rounds.Load()+1, n, err)
		}
		if !bytes.Equal(sent, got) {
			return fmt.Errorf("round %d: reply differs from the bytes sent", ec.rounds.Load()+1)
		}
		ec.rounds.Add(1)
		time.Sleep(echoInterval)
	}
}

// closeCleanly half-closes conn, and expects the other end to close without sending more.
func closeCleanly(conn *Conn) error {
	if err := conn.Conn.(*net.TCPConn).CloseWrite(); err != nil {
		return err
	}
	if n, err := io.Copy(io.Discard, conn); n > 0 || err != nil {
		return fmt.Errorf("after half-close: read %d bytes, error %v; want a clean EOF", n, err) //nolint:errorlint // err may be nil
	}
	return nil
}

// AwaitProgress waits until every connection completes a round trip that started
// after the call.
func (x *EchoConns) AwaitProgress(t testing.TB, timeout time.Duration) {
	t.Helper()
	before := make([]int64, len(x.conns))
	for i, ec := range x.conns {
		before[i] = ec.rounds.Load()
	}
	wait.For(t, timeout, "all connections make progress", func() error {
		for i, ec := range x.conns {
			select {
			case err := <-ec.errc:
				t.Fatalf("connection %d failed: %v", i, err)
			default:
			}
			if ec.rounds.Load() < before[i]+2 {
				return fmt.Errorf("connection %d is stalled", i)
			}
		}
		return nil
	})
}

// Finish closes the connections gracefully and returns the first error.
func (x *EchoConns) Finish(ctx context.Context) error {
	close(x.stop)
	for i, ec := range x.conns {
		select {
		case err := <-ec.errc:
			if err != nil {
				return fmt.Errorf("connection %d: %w", i, err)
			}
		case <-ctx.Done():
			return fmt.Errorf("wait for connection %d to close: %w", i, ctx.Err())
		}
	}
	return nil
}
