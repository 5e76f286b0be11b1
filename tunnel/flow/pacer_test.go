package flow

import (
	"slices"
	"testing"
	"time"
)

// A path is one direction of a link with an unbounded queue.
type path struct {
	from, to *side
	rate     int // bytes per millisecond
	queue    []byte
	transit  [][]byte // one entry per millisecond of delay
}

func (l *path) step(p *pair) {
	l.queue = append(l.queue, l.from.takeOutput()...)
	n := min(l.rate, len(l.queue))
	p.must(l.to.feed(l.transit[0]))
	l.transit, l.queue = append(l.transit[1:], l.queue[:n]), l.queue[n:]
}

// TestPacing runs bulk streams and an echo over a simulated link, in virtual time.
func TestPacing(t *testing.T) {
	tests := map[string]struct {
		mbit, rttMillis, streams, seconds int
		// addedMillis is delay that other traffic adds during the warm-up.
		addedMillis int
	}{
		"broadband":         {mbit: 20, rttMillis: 40, streams: 1, seconds: 6},
		"many streams":      {mbit: 20, rttMillis: 40, streams: 8, seconds: 6},
		"long distance":     {mbit: 50, rttMillis: 200, streams: 1, seconds: 8},
		"competing traffic": {mbit: 20, rttMillis: 40, streams: 1, seconds: 14, addedMillis: 100},
	}
	for name, tt := range tests {
		t.Run(name, func(t *testing.T) {
			p := newPair(t)
			pinger, echo := p.connect()
			readers, writers := make([]*app, tt.streams), make([]*app, tt.streams)
			for i := range readers {
				readers[i], writers[i] = p.connect()
				readers[i].discarding = true
			}
			p.reconnect()
			up := &path{from: p.client, to: p.node, rate: tt.mbit * 125, transit: make([][]byte, tt.rttMillis/2)}
			down := &path{from: p.node, to: p.client, rate: up.rate, transit: slices.Clone(up.transit)}

			data, warmUp := make([]byte, 128<<10), tt.seconds*500
			var pingSent, worstRTT int
			pinger.received = 1
			for ms := range 2 * warmUp {
				p.now += time.Millisecond
				if ms == 500 {
					up.transit = append(up.transit, make([][]byte, tt.addedMillis)...)
				}
				for i, w := range writers {
					if w.stream.Unsent() == 0 {
						w.stream.Write(data)
					}
					if ms == warmUp {
						readers[i].received, worstRTT = 0, 0
					}
				}
				worstRTT = max(worstRTT, ms-pingSent)
				if pinger.received > 0 {
					pinger.received, pingSent = 0, ms
					pinger.stream.Write(data[:64])
				}
				down.step(p)
				if echo.received > 0 {
					echo.received = 0
					echo.stream.Write(data[:64])
				}
				up.step(p)
			}

			t.Logf("worst RTT %d ms, limit %d", worstRTT, p.client.pacer.limit)
			if want := (tt.rttMillis + tt.addedMillis) * 3 / 2; worstRTT > want {
				t.Errorf("worst RTT = %d simulated ms, want at most %d", worstRTT, want)
			}
			for i, r := range readers {
				if share := up.rate * warmUp / tt.streams; r.received < share*9/10 {
					t.Errorf("stream %d received %d bytes, want 90%% of %d", i, r.received, share)
				}
			}
		})
	}
}
