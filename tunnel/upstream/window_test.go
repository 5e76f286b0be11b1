package upstream

import (
	"context"
	"errors"
	"io"
	"net"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/peer"

	"trivet/proto/telepresence/managersvc"
)

func TestWindowMeter(t *testing.T) {
	const parts = 8
	for _, tt := range []struct {
		name string
		// The receiver waits firstWait for the first part of a window and wait for each other part.
		// It then needs work to pass the part on.
		firstWait, wait, work time.Duration
		want                  bool
	}{
		{name: "long link", firstWait: 50 * time.Millisecond, want: true},
		{name: "inside a cluster", firstWait: time.Millisecond, wait: 100 * time.Microsecond},
		{name: "slow sender", firstWait: 100 * time.Millisecond, wait: 100 * time.Millisecond},
		{name: "slow reader", work: 10 * time.Millisecond},
		{name: "sender that was idle", firstWait: time.Minute},
	} {
		w, now := windowMeter{size: initialWindow}, time.Now()
		for part := 1; part <= parts; part++ {
			asked := now
			if part == 1 {
				now = now.Add(tt.firstWait)
			} else {
				now = now.Add(tt.wait)
			}
			if got, want := w.record(initialWindow/parts, asked, now), tt.want && part == parts; got != want {
				t.Errorf("%s: record() of part %d = %t, want %t", tt.name, part, got, want)
			}
			now = now.Add(tt.work)
		}
	}
}

func TestWindowGrowsOnALongLink(t *testing.T) {
	// gRPC's sender queues up to 64 KiB, and the receiver holds back up to a quarter of the window.
	const senderQueue = 128 << 10
	for pause, window := range map[time.Duration]int{0: initialWindow, 50 * time.Millisecond: maxWindow} {
		synctest.Test(t, func(t *testing.T) {
			if got := measureWindow(t, pause); got < window*3/4 || got > window+senderQueue {
				t.Errorf("after pauses of %s, a stalled tunnel took %d bytes, want about %d", pause, got, window)
			}
		})
	}
}

// measureWindow sends bursts with a pause between them. It then stops the receiver, and returns how
// many more bytes the sender gets rid of. It must run in a bubble.
func measureWindow(t *testing.T, pause time.Duration) int {
	const size, bursts, perBurst, afterStall = 32 << 10, 50, 8, 2 * maxWindow / (32 << 10)
	resume := make(chan struct{})
	cc := codecs{server: true}.serve(t, func(s managersvc.Manager_TunnelServer) error {
		p := newPort(s, false)
		for received := 0; ; received++ {
			if received == bursts*perBurst {
				<-resume
			}
			var m message
			err := p.recv(&m)
			m.release()
			if errors.Is(err, io.EOF) && received == bursts*perBurst+afterStall {
				return nil
			} else if err != nil {
				return err
			}
		}
	}, ServerOptions()...)

	s, data := dial(t, cc), NewNormal(make([]byte, size))
	for range bursts {
		for range perBurst {
			_ = s.Send(data) // Recv returns the error
		}
		time.Sleep(pause)
	}
	var sent atomic.Int64
	go func() {
		for range afterStall {
			_ = s.Send(data)
			sent.Add(size)
		}
		_ = s.CloseSend()
	}()
	synctest.Wait()
	buffered := int(sent.Load())
	close(resume)
	if _, err := s.Recv(); !errors.Is(err, io.EOF) {
		t.Errorf("the tunnel ended with %v, want all of its data to arrive", err)
	}
	return buffered
}

func TestGrowthIsBounded(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newGrowthBudget()
		streams, end := context.WithCancel(t.Context())
		// exhaust returns the growth that the streams of a new connection can get.
		exhaust := func() (total int) {
			ctx := peer.NewContext(streams, &peer.Peer{Addr: new(net.TCPAddr)})
			for b.reserve(ctx, initialWindow) {
				total += initialWindow
			}
			return total
		}
		first, second := exhaust(), exhaust()
		if first < maxWindow || first > connGrowth || second != first {
			t.Errorf("two connections got %d and %d bytes, want the same, and at most %d", first, second, connGrowth)
		}
		total := first + second
		for range 100 {
			total += exhaust()
		}
		if total > processGrowth {
			t.Errorf("all connections got %d bytes, want at most %d", total, processGrowth)
		}
		end()
		synctest.Wait()
		if b.process.Used() != 0 || len(b.conns) != 0 {
			t.Errorf("after the streams ended, %d bytes and %d connections remain", b.process.Used(), len(b.conns))
		}
	})
}
