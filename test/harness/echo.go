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

	"trivet/test/wait"
)

// EchoConns are connections of visitors to an echo that stay open: each says random bytes
// and wants exactly those back, again and again, until Finish.
type EchoConns struct {
	all  []*talk
	stop chan struct{}
}

type talk struct {
	rounds atomic.Int64
	ended  chan error
}

const (
	// talkSize is what is said in a round, in bytes.
	talkSize = 16 << 10
	// talkPause is between two rounds: many talks must not keep the machine busy.
	talkPause = 50 * time.Millisecond
)

// StartEchoConns opens count connections, one after the other. They end with the test.
func StartEchoConns(t testing.TB, count int, visitors ...*Downstream) *EchoConns {
	t.Helper()
	ctx := Deadline(t, startTimeout)
	x := &EchoConns{stop: make(chan struct{})}
	for i := range count {
		conn, err := visitors[i%len(visitors)].Dial(ctx)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		k := &talk{ended: make(chan error, 1)}
		x.all = append(x.all, k)
		go func() { k.ended <- k.run(conn, uint64(i), x.stop) }()
	}
	return x
}

func (k *talk) run(conn *Conn, seed uint64, stop <-chan struct{}) error {
	random := rand.NewChaCha8([32]byte{byte(seed), byte(seed >> 8), 2})
	said, heard := make([]byte, talkSize), make([]byte, talkSize)
	for {
		select {
		case <-stop:
			if err := conn.Conn.(*net.TCPConn).CloseWrite(); err != nil {
				return err
			}
			if n, err := io.Copy(io.Discard, conn); n > 0 || err != nil {
				return fmt.Errorf("at the end came %d bytes, %v", n, err)
			}
			return nil
		default:
		}
		_, _ = random.Read(said) // never fails
		if _, err := conn.Write(said); err != nil {
			return fmt.Errorf("round %d: %w", k.rounds.Load()+1, err)
		}
		if n, err := io.ReadFull(conn, heard); err != nil {
			return fmt.Errorf("round %d, after %d bytes: %w", k.rounds.Load()+1, n, err)
		}
		if !bytes.Equal(said, heard) {
			return fmt.Errorf("round %d: other bytes came back than were said", k.rounds.Load()+1)
		}
		k.rounds.Add(1)
		time.Sleep(talkPause)
	}
}

// AwaitProgress waits until all have said and heard something that is newer than the call.
func (x *EchoConns) AwaitProgress(t testing.TB, within time.Duration) {
	t.Helper()
	before := make([]int64, len(x.all))
	for i, k := range x.all {
		before[i] = k.rounds.Load()
	}
	wait.For(t, within, "all connections go on", func() error {
		for i, k := range x.all {
			select {
			case err := <-k.ended:
				t.Fatalf("connection %d ended: %v", i, err)
			default:
			}
			if k.rounds.Load() < before[i]+2 {
				return fmt.Errorf("connection %d does not", i)
			}
		}
		return nil
	})
}

// Finish ends all in order and returns what was wrong with one.
func (x *EchoConns) Finish(ctx context.Context) error {
	close(x.stop)
	for i, k := range x.all {
		select {
		case err := <-k.ended:
			if err != nil {
				return fmt.Errorf("connection %d: %w", i, err)
			}
		case <-ctx.Done():
			return fmt.Errorf("connection %d does not end: %w", i, ctx.Err())
		}
	}
	return nil
}
