package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"golang.org/x/sys/unix"
)

const (
	// idleDialers open streams at the same time, for at most idleTime.
	idleDialers, idleTime = 32, 60 * time.Second
	// fewIdle is enough to see what a stream costs who has no target.
	fewIdle = 1000
	// stalledReaders is how many visitors do not read what they asked for.
	stalledReaders = 32
)

// fair is the case of streams that have the same to do.
const fair = "64 streams over 5 s"

// once measures what would not gain by rounds that take turns, each design by
// itself and from its start.
func (b *tunnelBench) once(ctx context.Context) error {
	for _, c := range []struct {
		name string
		run  func(ctx context.Context, name, kind string) error
	}{
		{fair, b.even},
		{"stalled readers", b.stalled},
		{"relay killed", func(ctx context.Context, name, kind string) error { return b.lost(ctx, name, kind, unix.SIGKILL, 1) }},
		{"relay stopped", func(ctx context.Context, name, kind string) error { return b.lost(ctx, name, kind, unix.SIGSTOP, 3) }},
		{"idle streams", b.idle},
	} {
		if !b.wanted(c.name) {
			continue
		}
		for _, d := range b.Designs {
			// Those whose relay is a proxy of Debian's are only there to compare relays
			// in rounds; the direct way has none that could be lost or be full.
			if missing(d) != "" || slices.Contains(proxies, d) || d == direct && c.name != fair {
				continue
			}
			b.say("%s: %s", c.name, d)
			if err := c.run(ctx, c.name, d); err != nil {
				return fmt.Errorf("%s over %s: %w", c.name, d, err)
			}
		}
	}
	return errors.Join(b.slow(ctx), ctx.Err())
}

// with builds a design for one measurement.
func (b *tunnelBench) with(kind string, spare bool, f func(*design) error) (err error) {
	d, err := b.workshop.build(kind, spare)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, d.stop()) }()
	return f(d)
}

// even is whether streams that want as much as they can get, get as much as each
// other.
func (b *tunnelBench) even(_ context.Context, name, kind string) error {
	window := 5 * time.Second
	if b.Short {
		window /= 5
	}
	return b.with(kind, false, func(d *design) error {
		f, err := bulk{64, true}.run(d.entry, b.app, d.cost, window)
		if err != nil {
			return err
		}
		b.res.Add(name+": "+kind, evenly, "", []float64{f[evenly]})
		if kind == native {
			b.tally.atLeast(name+": slowest against fastest", 0.5, round(f[evenly]))
		}
		return nil
	})
}

// stalled is what a stream loses to others whose visitors do not read, and what
// these cost the relay.
func (b *tunnelBench) stalled(_ context.Context, name, kind string) error {
	window := time.Second
	if b.Short {
		window /= 4
	}
	return b.with(kind, false, func(d *design) error {
		var alone, beside, memory []float64
		for range 3 {
			f, err := bulk{1, false}.run(d.entry, b.app, d.cost, window)
			if err != nil {
				return err
			}
			before, err := d.relayMemory()
			if err != nil {
				return err
			}
			conns, err := crowd(d.entry, wantFlood, stalledReaders, idleTime)
			if err != nil {
				return err
			}
			err = d.calm(stalledWithin)
			after, err2 := d.relayMemory()
			err = errors.Join(err, err2)
			var g figures
			if err == nil {
				g, err = bulk{1, false}.run(d.entry, b.app, d.cost, window)
			}
			leave(conns)
			if err != nil {
				return err
			}
			alone, beside = append(alone, f[rate]), append(beside, g[rate])
			memory = append(memory, float64(after-before)/stalledReaders/1024)
		}
		b.res.Add(name+", 32, a stream beside them: "+kind, rate, "Gbit/s", beside)
		b.res.Compare("alone", beside, alone)
		row := b.res.Add(name+", 32, memory of the relay for each: "+kind, "memory", "KiB", memory)
		if kind == native {
			if got, ok := ratioOf(beside, alone); ok {
				b.tally.atLeast(name+": a stream beside them against one alone", 0.9, got)
			}
			b.tally.atMost(name+": KiB of the relay for each", 256, row.Median)
		}
		return nil
	})
}

// idle is what the relay needs for streams on which nothing moves.
func (b *tunnelBench) idle(_ context.Context, name, kind string) error {
	var limit unix.Rlimit
	if err := unix.Getrlimit(unix.RLIMIT_NOFILE, &limit); err != nil {
		return err
	}
	n := min(9000, (int(limit.Cur)-500)/2) // visitor and application are both here
	if b.Short {
		n = min(n, fewIdle/4)
	} else if kind != native {
		n = min(n, fewIdle)
	}
	return b.with(kind, false, func(d *design) error {
		before, err := d.relayMemory()
		if err != nil {
			return err
		}
		fdsBefore, err := d.relayFDs()
		if err != nil {
			return err
		}
		conns, err := crowd(d.entry, wantEcho, n, idleTime)
		defer leave(conns)
		if len(conns) == 0 {
			return err
		}
		if err != nil {
			b.res.Note("%s over %s: %d of %d were open when one was refused: %v", name, kind, len(conns), n, err)
		}
		time.Sleep(time.Second)
		after, err := d.relayMemory()
		if err != nil {
			return err
		}
		fdsAfter, err := d.relayFDs()
		if err != nil {
			return err
		}
		each := round(float64(after-before) / float64(len(conns)) / 1024)
		more := round(float64(fdsAfter-fdsBefore) / float64(len(conns)))
		b.res.Add(fmt.Sprintf("%s, %d: %s", name, len(conns), kind), "memory of the relay", "KiB", []float64{each})
		b.res.Add(fmt.Sprintf("%s, %d: %s", name, len(conns), kind), "descriptors", "", []float64{more})
		if kind == native {
			b.tally.atMost(fmt.Sprintf("%s, %d: KiB of the relay for each", name, len(conns)), 18, each)
			b.tally.atMost(fmt.Sprintf("%s, %d: descriptors of the relay for each", name, len(conns)), 2.05, more)
		}
		return nil
	})
}

// crowd is n visitors, or as many as there are after a while. After an error there
// are some.
func crowd(address string, want byte, n int, within time.Duration) ([]*net.TCPConn, error) {
	var (
		mu    sync.Mutex
		conns []*net.TCPConn
		wg    sync.WaitGroup
		first error
	)
	end := time.Now().Add(within)
	for i := range min(n, idleDialers) {
		wg.Go(func() {
			for range (n - i + idleDialers - 1) / idleDialers {
				if time.Now().After(end) {
					return
				}
				conn, err := visit(address, want, i)
				mu.Lock()
				if err != nil {
					first = cmp.Or(first, err)
					mu.Unlock()
					return
				}
				conns = append(conns, conn)
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	if len(conns) == 0 && first == nil {
		first = errors.New("no visitor got through")
	}
	return conns, first
}

// leave resets connections: nobody is to read what is still on its way.
func leave(conns []*net.TCPConn) {
	for _, c := range conns {
		_ = c.SetLinger(0)
		c.Close()
	}
}
