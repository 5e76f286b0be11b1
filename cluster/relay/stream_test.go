package relay

import (
	"crypto/sha256"
	"errors"
	"hash"
	"io"
	"math/rand/v2"
	"net"
	"sync"
	"syscall"
	"testing"

	"trivet/test/wait"
)

// send writes n random bytes in random pieces, ends the direction and returns
// their hash.
func send(t *testing.T, conn *net.TCPConn, seed uint64, n int) []byte {
	chance := rand.New(rand.NewPCG(seed, 1))
	sum := sha256.New()
	buf := make([]byte, 200<<10)
	for n > 0 {
		// Mostly small, sometimes more than a pipe takes.
		piece := buf[:min(n, 1+chance.IntN(1<<chance.IntN(18)))]
		for i := range piece {
			piece[i] = byte(chance.Uint32())
		}
		sum.Write(piece)
		if _, err := conn.Write(piece); err != nil {
			t.Errorf("write: %v", err)
			break
		}
		n -= len(piece)
	}
	if err := conn.CloseWrite(); err != nil {
		t.Errorf("end a direction: %v", err)
	}
	return sum.Sum(nil)
}

func receive(t *testing.T, conn net.Conn) []byte {
	var sum hash.Hash = sha256.New()
	if _, err := io.Copy(sum, conn); err != nil {
		t.Errorf("read: %v", err)
	}
	return sum.Sum(nil)
}

// TestManyStreamsBothWays: every byte arrives, in order, in its own stream, and
// one direction goes on after the other has ended.
func TestManyStreamsBothWays(t *testing.T) {
	t.Parallel()
	g := newRig(t, "s1")
	const streams = 64
	var wg sync.WaitGroup
	for i := range uint64(streams) {
		client, node := g.joined("n1")
		if i%2 == 1 {
			client, node = node, client
		}
		wg.Go(func() {
			// The second half only begins when the first has ended.
			sums := make(chan []byte, 1)
			go func() { sums <- send(t, client, i, 1<<20+int(i)) }()
			if string(receive(t, node)) != string(<-sums) {
				t.Errorf("stream %d: other bytes arrived", i)
			}
			go func() { sums <- send(t, node, i+streams, 1<<18+int(i)) }()
			if string(receive(t, client)) != string(<-sums) {
				t.Errorf("stream %d: other bytes came back", i)
			}
		})
	}
	wg.Wait()
	wait.Until(t, "all streams are over", func() bool { return g.Stats().Open == 0 })
	s := g.Stats()
	if want := uint64(streams*(1<<20+1<<18) + streams*(streams-1)); s.ToClient+s.ToNode != want || s.Total != streams {
		t.Errorf("%d bytes in %d streams were counted, want %d", s.ToClient+s.ToNode, s.Total, want)
	}
}

// TestResetsArePassedOn: the other side learns that it was no end.
func TestResetsArePassedOn(t *testing.T) {
	t.Parallel()
	g := newRig(t, "s1")
	for _, fromClient := range []bool{true, false} {
		a, b := g.joined("n1")
		if !fromClient {
			a, b = b, a
		}
		echo(t, a, b)
		if err := errors.Join(a.SetLinger(0), a.Close()); err != nil {
			t.Fatal(err)
		}
		if _, err := b.Read(make([]byte, 1)); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("from the client %v: %v, want a reset", fromClient, err)
		}
	}
	wait.Until(t, "both are over", func() bool { return g.Stats().Open == 0 })
}

// TestAStalledReaderStopsNobodyElse: and costs a bounded amount, because who
// sends to it is stopped.
func TestAStalledReaderStopsNobodyElse(t *testing.T) {
	t.Parallel()
	g := newRig(t, "s1")
	var wg sync.WaitGroup
	const stalled = 8
	before := g.Stats().ToNode
	for range stalled {
		client, node := g.joined("stalled")
		wg.Go(func() {
			// Until the test closes it: nobody reads at the other end.
			_, _ = io.Copy(client, endless{})
		})
		defer node.Close()
		defer client.Close()
	}
	wait.Until(t, "the stalled ones have got bytes", func() bool { return g.Stats().ToNode > before })
	client, node := g.joined("n1")
	sums := make(chan []byte, 1)
	go func() { sums <- send(t, client, 1, 4<<20) }()
	if string(receive(t, node)) != string(<-sums) {
		t.Error("other bytes arrived")
	}
	for _, s := range g.snapshot() {
		s.reset()
	}
	wg.Wait()
}

// endless are bytes without end.
type endless struct{}

func (endless) Read(p []byte) (int, error) { return len(p), nil }

func (r *Relay) snapshot() []*stream {
	r.mu.Lock()
	defer r.mu.Unlock()
	var out []*stream
	for s := range r.streams {
		out = append(out, s)
	}
	return out
}
