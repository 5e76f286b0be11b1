package flow

import (
	"fmt"
	"testing"
	"time"
)

// A laptop is one user's mux with a node, on a link of 800 Mbit/s with a round trip of 50 ms.
type laptop struct {
	*pair
	up, down *path
}

func newLaptop(t *testing.T, node *Budget, user string) *laptop {
	const bytesPerMilli, delayMillis = 100_000, 25
	p := newPair(t, func(c *Config) {
		c.MaxStreams, c.PeerMaxStreams = 1000, 1000
		if !c.Client {
			c.Budget, c.User = node, user
		}
	})
	return &laptop{
		pair: p,
		up:   &path{from: p.client, to: p.node, rate: bytesPerMilli, transit: make([][]byte, delayMillis)},
		down: &path{from: p.node, to: p.client, rate: bytesPerMilli, transit: make([][]byte, delayMillis)},
	}
}

// run lets writers send for some simulated time.
func (l *laptop) run(d time.Duration, writers ...*app) {
	data := make([]byte, 256<<10)
	for end := l.now + d; l.now < end; l.now += time.Millisecond {
		for _, w := range writers {
			if w.stream.Unsent() == 0 {
				w.stream.Write(data)
			}
		}
		l.down.step(l.pair)
		l.up.step(l.pair)
	}
}

// measure returns the Mbit/s of a new download, and then ends the mux.
func (l *laptop) measure() int {
	const warmUp, period = 400 * time.Millisecond, 200 * time.Millisecond
	reader := l.node.open()
	reader.discarding = true
	l.run(100 * time.Millisecond)
	l.run(warmUp, l.client.accepted...)
	reader.received = 0
	l.run(period, l.client.accepted...)
	reader.stream.Close()
	l.node.Release()
	return reader.received * 8 / int(period.Microseconds())
}

// growStreams opens n streams at a node, whose readers are as fast as can be until all n stop.
func growStreams(t *testing.T, node *Budget, user string, n int) []*Stream {
	l := newLaptop(t, node, user)
	var streams []*Stream
	for range n {
		streams = append(streams, l.node.open().stream)
	}
	consumeWindows(streams)
	l.node.Release() // the streams keep their windows
	return streams
}

// consumeWindows acts as if each stream received and delivered its whole window in no time, again and again.
func consumeWindows(streams []*Stream) {
	for range 30 {
		for _, st := range streams {
			st.granted = 0
			st.updateWindow()
		}
	}
}

func TestStalledStreamsLeaveOthersTheirRate(t *testing.T) {
	alone := newLaptop(t, &Budget{Bytes: 256 << 20}, "other").measure()
	if alone < 750 {
		t.Fatalf("a lone stream has %d Mbit/s, want the link's 800", alone)
	}
	// Each user stalls streams in batches, each batch on a mux of its own.
	for _, tt := range []struct{ users, streams, batch, wantOwn int }{
		{1, 48, 48, 50},
		{1, 48, 1, 50},
		{3, 48, 1, 50},
		{1, 500, 500, 1},
		{4, 500, 1, 1},
	} {
		node := &Budget{Bytes: 256 << 20}
		for user := range tt.users {
			for range tt.streams / tt.batch {
				growStreams(t, node, fmt.Sprint(user), tt.batch)
			}
		}
		other, own := newLaptop(t, node, "other").measure(), newLaptop(t, node, "0").measure()
		t.Logf("%+v: %d MiB are held; another user has %d of %d Mbit/s, and the same user %d", tt, node.Used()>>20, other, alone, own)
		if other < alone*8/10 || own < tt.wantOwn {
			t.Errorf("%+v: want 80%% for another user, and %d Mbit/s for the same", tt, tt.wantOwn)
		}
	}
}

func TestFullWindowsDoNotSlowSending(t *testing.T) {
	node := &Budget{Bytes: 256 << 20}
	growStreams(t, node, "alice", 500)
	pacer := &newLaptop(t, node, "alice").node.pacer
	pacer.setLimit(maxInFlight)
	if pacer.limit != maxInFlight {
		t.Errorf("the node may have %d bytes in flight, want %d", pacer.limit, maxInFlight)
	}
}

func TestRunningStreamsConvergeOnEqualWindows(t *testing.T) {
	node := &Budget{Bytes: 256 << 20}
	streams := growStreams(t, node, "alice", 1)
	if got := streams[0].window; got != MaxWindow {
		t.Errorf("a lone stream has a window of %d, want %d", got, MaxWindow)
	}
	streams = append(streams, growStreams(t, node, "alice", 7)...)
	consumeWindows(streams)
	if first, last := streams[0].window, streams[7].window; max(first, last) > min(first, last)*5/4 {
		t.Errorf("the first stream has a window of %d, and the last of %d", first, last)
	}
}

func TestIdleStreamsLeaveRoomForAFastOne(t *testing.T) {
	node := &Budget{Bytes: 256 << 20}
	l, data := newLaptop(t, node, "alice"), make([]byte, initialWindow/2)
	for range 300 {
		reader, writer := l.connect()
		reader.discarding = true
		writer.stream.Write(data)
	}
	for range 3 {
		l.settle()
		l.now += idleAfter
	}
	if got := growStreams(t, node, "alice", 1)[0].window; got < MaxWindow/2 {
		t.Errorf("beside idle streams, a window grows to %d, want at least %d", got, MaxWindow/2)
	}
}

func TestBudgetIsNeverExceeded(t *testing.T) {
	node := &Budget{Bytes: 256 << 20}
	var streams []*Stream
	for user := range 100 {
		streams = append(streams, growStreams(t, node, fmt.Sprint(user), 100)...)
	}
	grown := 0
	for _, st := range streams {
		grown += st.window - MinWindow
		st.Close()
	}
	if grown > int(node.Bytes) || node.Used() != 0 || len(node.held) != 0 {
		t.Errorf("windows grew by %d of %d bytes; after their end, %d shares hold %d", grown, node.Bytes, len(node.held), node.Used())
	}
}
