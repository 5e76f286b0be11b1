package bench

import (
	"context"
	"errors"
	"io"
	"net"
	"os"
	"sync"
	"syscall"
	"time"
)

// Parameters of the relay loss cases.
const (
	// relayLossRounds is the number of relay failures per case.
	relayLossRounds = 3
	// relayLossMargin is how long streams are observed after the target pause has
	// passed. Longer pauses are truncated.
	relayLossMargin, relayLossShortMargin = 5 * time.Second, time.Second
)

// streamStats describes one stream during a relay failure.
type streamStats struct {
	// pause is the longest gap between reads.
	pause time.Duration
	// corrupt is set if a byte did not match the pattern, and broken if the stream
	// ended early.
	corrupt, broken bool
}

// measureRelayLoss sends sig to the relay of 64 active streams. Only native tunnels
// can fail over, so other designs are skipped.
func (b *tunnelBench) measureRelayLoss(_ context.Context, name, kind string, sig syscall.Signal, targetSeconds float64) error {
	if kind != native {
		return nil
	}
	var pauses []float64
	corrupt, broken, times := 0.0, 0.0, relayLossRounds
	margin := relayLossMargin
	if b.Short {
		times, margin = 1, relayLossShortMargin
	}
	window := time.Duration(targetSeconds*float64(time.Second)) + margin
	for range times {
		err := b.withDesign(kind, true, func(d *design) error {
			conns, err := openStreams(d.entry, modeDrip, maxStreams, openTimeout)
			defer resetAll(conns)
			if err != nil {
				return err
			}
			seen, err := observeStreams(conns, window, func() error { return d.relay.Signal(sig) })
			for _, s := range seen {
				pauses = append(pauses, s.pause.Seconds())
				if s.corrupt {
					corrupt++
				}
				if s.broken {
					broken++
				}
			}
			return err
		})
		if err != nil {
			return err
		}
	}
	p99 := percentile(pauses, 99)
	b.res.Add(name+", 64 streams: "+kind, "pause", "s", pauses)
	b.res.Add(name+", 64 streams: "+kind, "pause, p99", "s", []float64{p99})
	b.res.Add(name+", 64 streams: "+kind, "corrupt or broken", "", []float64{corrupt + broken})
	b.tally.atMost(name+": p99 pause, s", targetSeconds, p99)
	b.tally.atMost(name+": corrupt or broken streams", 0, corrupt+broken)
	return nil
}

// observeStreams verifies conns for one second before it calls failRelay and for
// window after.
func observeStreams(conns []*net.TCPConn, window time.Duration, failRelay func() error) ([]streamStats, error) {
	out := make([]streamStats, len(conns))
	end := time.Now().Add(time.Second + window)
	var wg sync.WaitGroup
	for i, c := range conns {
		wg.Go(func() { out[i] = verifyStream(c, end) })
	}
	time.Sleep(time.Second)
	err := failRelay()
	wg.Wait()
	return out, err
}

// verifyStream checks every byte until end. Data normally arrives every few
// milliseconds, so the longest pause is the failover time.
func verifyStream(conn net.Conn, end time.Time) (s streamStats) {
	_ = conn.SetReadDeadline(end) // if this fails, so does Read
	buf := make([]byte, 4*dripSize)
	last := time.Now()
	for at := 0; ; {
		n, err := conn.Read(buf)
		now := time.Now()
		s.pause, last = max(s.pause, now.Sub(last)), now
		for i, x := range buf[:n] {
			s.corrupt = s.corrupt || x != patternAt(at+i)
		}
		at += n
		if err != nil {
			s.broken = errors.Is(err, io.EOF) || !errors.Is(err, os.ErrDeadlineExceeded)
			return s
		}
	}
}
