//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"image/color"
	"net"
	"sync"
	"time"

	"golang.org/x/time/rate"

	"trivet/internal/timing/retry"
	"trivet/test/kit/figure"
)

const (
	// The readers of stallingStreams pause from stallFrom to stallTo. The plot ends at stallEnd.
	stallingStreams              = 8
	stallFrom, stallTo, stallEnd = 1500 * time.Millisecond, 5500 * time.Millisecond, 7 * time.Second
	stallSample                  = 250 * time.Millisecond
	// The reader of each of those streams takes stallingRate, and that of one other stream steadyRate,
	// in bytes per second. Together they leave the CPUs some room, so only the tunnel can disturb a stream.
	stallingRate, steadyRate = 30e6 / 8, 100e6 / 8
)

var roleColors = map[role]color.Color{roleNode: figure.Orange, roleRelay: figure.Blue, roleClient: figure.Gray}

// plotBackpressure shows what happens on each relayed path of trivet while some readers stall.
func plotBackpressure(ctx context.Context, res *Result, beds []*testbed) error {
	for _, t := range beds {
		if t.subject != subjectTrivet && t.subject != subjectManager {
			continue
		}
		panels, err := t.stallSomeReaders(ctx)
		if err != nil {
			return fmt.Errorf("%s: %w", t.subject, err)
		}
		res.timelines = append(res.timelines, panels)
	}
	return nil
}

// stallSomeReaders returns plots of the senders' rates and of each role's memory.
func (t *testbed) stallSomeReaders(ctx context.Context) ([]figure.Panel, error) {
	conns, err := t.openStreams(outbound, 1+stallingStreams)
	if err != nil {
		return nil, err
	}
	var readers sync.WaitGroup
	defer readers.Wait()
	defer resetAll(conns)
	for _, conn := range conns {
		// The kernel would otherwise grow this buffer until it hides seconds of the stall.
		if err := conn.SetReadBuffer(readSize); err != nil {
			return nil, err
		}
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	// The senders first fill all buffers at full speed, which is not what the plot is about.
	start := time.Now().Add(stallTime)
	readers.Go(func() { readPaced(ctx, conns[0], steadyRate, start, start) })
	for _, conn := range conns[1:] {
		readers.Go(func() { readPaced(ctx, conn, stallingRate, start.Add(stallFrom), start.Add(stallTo)) })
	}
	if err := retry.Sleep(ctx, time.Until(start)); err != nil {
		return nil, err
	}

	stalling := figure.Series{Name: fmt.Sprint(stallingStreams, " streams"), Color: figure.Red}
	steady := figure.Series{Name: "another stream", Color: figure.Blue}
	memory := make(map[role][]figure.Point)
	t.takeSent()
	for last := time.Now(); last.Sub(start) < stallEnd; {
		sleepErr := retry.Sleep(ctx, stallSample)
		now := time.Now()
		steadyBytes, stallingBytes := t.takeSent()
		usage, err := t.usage()
		if err := errors.Join(sleepErr, err); err != nil {
			return nil, err
		}
		x, toMbitPerSecond := now.Sub(start).Seconds(), 8/1e6/now.Sub(last).Seconds()
		steady.Points = append(steady.Points, figure.Point{X: x, Y: steadyBytes * toMbitPerSecond})
		stalling.Points = append(stalling.Points, figure.Point{X: x, Y: stallingBytes * toMbitPerSecond})
		for r, u := range usage {
			memory[r] = append(memory[r], figure.Point{X: x, Y: float64(u.memory) / (1 << 20)})
		}
		last = now
	}

	rates := figure.Timeline{
		Title: t.subject + ", Mbit/s sent", To: stallEnd.Seconds(), Series: []figure.Series{stalling, steady},
		Bands: []figure.Span{{From: stallFrom.Seconds(), To: stallTo.Seconds(), Label: fmt.Sprint(stallingStreams, " readers stall")}},
	}
	sizes := rates
	sizes.Title, sizes.Series = "Memory, MiB", nil
	for _, r := range []role{roleNode, roleRelay, roleClient} {
		sizes.Series = append(sizes.Series, figure.Series{Name: r.describe(), Color: roleColors[r], Points: memory[r]})
	}
	return []figure.Panel{rates, sizes}, nil
}

// describe names the processes of a role in "trivet dev".
func (r role) describe() string {
	if r == roleRelay {
		return "3 servers"
	}
	return string(r)
}

// takeSent returns the bytes that the application has written to the first stream and to all
// others since the last call.
func (t *testbed) takeSent() (first, others float64) {
	for i := 1; i < maxStreams; i++ {
		others += float64(t.app.sent[i].Swap(0))
	}
	return float64(t.app.sent[0].Swap(0)), others
}

// readPaced reads conn at a rate in bytes per second, except between two times, until ctx is done.
func readPaced(ctx context.Context, conn net.Conn, bytesPerSecond rate.Limit, pauseFrom, pauseTo time.Time) {
	limiter := rate.NewLimiter(bytesPerSecond, readSize)
	buf := make([]byte, readSize/2) // half a burst, so that a late wake-up costs no bytes
	for {
		if time.Now().After(pauseFrom) && retry.Sleep(ctx, time.Until(pauseTo)) != nil {
			return
		}
		n, err := conn.Read(buf)
		if err != nil || limiter.WaitN(ctx, n) != nil {
			return
		}
	}
}
