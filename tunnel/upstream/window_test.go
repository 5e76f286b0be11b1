package upstream

import (
	"errors"
	"io"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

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
			if got := measureWindow(t, "alice", pause); got < window*3/4 || got > window+senderQueue {
				t.Errorf("after pauses of %s, a stalled tunnel took %d bytes, want about %d", pause, got, window)
			}
		})
	}
}

// measureWindow sends bursts with a pause between them. It then stops the receiver, and returns how
// many more bytes the sender gets rid of. It must run in a bubble.
func measureWindow(t *testing.T, user string, pause time.Duration) int {
	const size, bursts, perBurst, afterStall = 32 << 10, 50, 8, 2 * maxWindow / (32 << 10)
	resume := make(chan struct{})
	cc := codecs{server: true}.serve(t, func(s managersvc.Manager_TunnelServer) error {
		LetWindowGrow(s.Context(), user)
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

func TestWindowsAreSharedByUser(t *testing.T) {
	// At a round trip of 50 ms, this carries 80 Mbit/s.
	const modest = 512 << 10
	for _, tt := range []struct{ stalled, wantOwn int }{{48, modest}, {500, initialWindow * 3 / 4}} {
		synctest.Test(t, func(t *testing.T) {
			for _, user := range []string{"alice", "bob", "carol"} {
				for range tt.stalled {
					share := growth.Receiving(user)
					defer share.Release(share.Grow(0, maxWindow-initialWindow))
				}
			}
			held := growth.Used()
			own, other := measureWindow(t, "alice", 50*time.Millisecond), measureWindow(t, "dave", 50*time.Millisecond)
			if own < tt.wantOwn || own > 2*modest || other < maxWindow*3/4 {
				t.Errorf("beside %d stalled tunnels, their user has a window of %d, and another user of %d", tt.stalled, own, other)
			}
			synctest.Wait()
			if leaked := growth.Used() - held; leaked != 0 {
				t.Errorf("tunnels that have ended hold %d bytes", leaked)
			}
		})
	}
}
