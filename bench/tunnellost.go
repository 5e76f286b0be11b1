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

// What streams do when their relay is lost.
const (
	// losses is how often it is.
	losses = 3
	// watched is how long they are looked at afterwards.
	watched = 10 * time.Second
)

// story is what a visitor has seen.
type story struct {
	// pause is the longest one after the loss.
	pause time.Duration
	// wrong is set when a byte came that did not follow, broken when the stream
	// ended.
	wrong, broken bool
}

// lost takes the relay from 64 streams in which something moves all the time. Only
// native tunnels have another one to go to.
func (b *tunnelBench) lost(_ context.Context, name, kind string, how syscall.Signal, within float64) error {
	if kind != native {
		return nil
	}
	var pauses []float64
	wrong, broken, times := 0.0, 0.0, losses
	if b.Short {
		times = 1
	}
	for range times {
		err := b.with(kind, true, func(d *design) error {
			conns, err := crowd(d.entry, wantDrip, maxVisitors, idleTime)
			defer leave(conns)
			if err != nil {
				return err
			}
			seen, err := follow(conns, func() error { return d.relay.Signal(how) })
			for _, s := range seen {
				pauses = append(pauses, s.pause.Seconds())
				if s.wrong {
					wrong++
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
	b.res.Add(name+", 64 streams: "+kind, "wrong or broken", "", []float64{wrong + broken})
	b.tally.atMost(name+": p99 of the pause, s", within, p99)
	b.tally.atMost(name+": streams with a wrong byte or a wrong end", 0, wrong+broken)
	return nil
}

// follow reads streams while their relay is lost.
func follow(conns []*net.TCPConn, lose func() error) ([]story, error) {
	out := make([]story, len(conns))
	end := time.Now().Add(time.Second + watched)
	var wg sync.WaitGroup
	for i, c := range conns {
		wg.Go(func() { out[i] = read(c, end) })
	}
	time.Sleep(time.Second)
	err := lose()
	wg.Wait()
	return out, err
}

// read checks every byte until the end of the time. The longest pause of a stream
// that moves every few milliseconds is the one of the loss.
func read(conn net.Conn, end time.Time) (s story) {
	_ = conn.SetReadDeadline(end) // fails where reading does
	buf := make([]byte, 4*dripSize)
	last := time.Now()
	for at := 0; ; {
		n, err := conn.Read(buf)
		now := time.Now()
		s.pause, last = max(s.pause, now.Sub(last)), now
		for i, x := range buf[:n] {
			s.wrong = s.wrong || x != patternAt(at+i)
		}
		at += n
		if err != nil {
			s.broken = errors.Is(err, io.EOF) || !errors.Is(err, os.ErrDeadlineExceeded)
			return s
		}
	}
}
