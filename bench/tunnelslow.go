package bench

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"trivet/test/netsim"
)

// The way between a laptop and the cluster that the design asks about: half a round
// trip, and the part of the packets that is lost, in each direction.
const (
	slowDelay = 25 * time.Millisecond
	slowLoss  = 0.001
	// slowSize and slowShort are how much is moved, MiB.
	slowSize, slowShort = 200, 20
	// slowRounds is how often, at most.
	slowRounds = 3
	// slowWithin bounds a transfer: where TCP takes every loss for a full path, 200 MiB
	// would need minutes.
	slowWithin = 30 * time.Second
)

// slowPath is two places with a bad network between them: visitors, node's ends and
// relays are in site, the application and the client's ends in laptop.
type slowPath struct {
	net          *netsim.Network
	site, laptop place
}

// newSlowPath needs root and TUN devices. The caller closes its net, after all that
// runs in the places has ended.
func newSlowPath() (*slowPath, error) {
	p := &slowPath{net: netsim.New(netsim.Options{})}
	for _, at := range []struct {
		name string
		*place
	}{{"site", &p.site}, {"laptop", &p.laptop}} {
		h, err := p.net.Add(at.name)
		if err != nil {
			return nil, errors.Join(err, p.net.Close())
		}
		*at.place = place{ip: h.Addr.String(), ns: h.NS}
	}
	if err := p.net.SetBoth("site", "laptop", netsim.Rule{Delay: slowDelay, Loss: slowLoss}); err != nil {
		return nil, errors.Join(err, p.net.Close())
	}
	return p, nil
}

// transfer is a file that goes from a visitor to the application, or comes from it.
// All of it has to arrive, or as much as can in slowWithin.
type transfer struct {
	from place
	in   bool
	mib  int
}

func (x transfer) run(entry string, a *application, used costMeter, _ time.Duration) (figures, error) {
	want, size := byte(wantGift), uint64(x.mib)<<20
	if x.in {
		want = wantSink
	}
	conn, err := x.from.visit(entry, want, x.mib)
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	// What is on its way when the time is over is nobody's.
	err = errors.Join(conn.SetDeadline(time.Now().Add(slowWithin)), conn.SetLinger(0))
	sunk := &a.sunk[x.mib%maxVisitors]
	before, began := sunk.Load(), time.Now()
	usedBefore, err2 := used()
	if err = errors.Join(err, err2); err != nil {
		return nil, err
	}
	if x.in {
		if err = give(conn, x.mib); err == nil {
			err = conn.CloseWrite()
		}
	}
	var came atomic.Uint64
	total(conn, &came) // a sink hangs up when it has everything
	took := time.Since(began)
	got := came.Load()
	if x.in {
		got = sunk.Load() - before
	}
	usedAfter, err2 := used()
	if got != size && took < slowWithin {
		err2 = errors.Join(err, err2, fmt.Errorf("%d of %d bytes arrived", got, size))
	}
	return bulkFigures([]uint64{0}, []uint64{got}, took, usedAfter.since(usedBefore)), err2
}

// slowCases are files both ways. Visitors are at from.
func slowCases(from place, short bool) (out []tunnelCase) {
	mib := slowSize
	if short {
		mib = slowShort
	}
	for _, way := range []string{"in", "out"} {
		out = append(out, tunnelCase{
			name:    fmt.Sprintf("%d MiB %s, %d ms there and back, %g %% lost", mib, way, 2*slowDelay.Milliseconds(), 100*slowLoss),
			load:    transfer{from, way == "in", mib},
			metrics: []tunnelMetric{{rate, "Gbit/s"}, {perGiB, "s/GiB"}},
		})
	}
	return out
}

// onSlowPath says whether a design is measured there. A file takes a while, so that it
// is the native ones unless others are asked for; not those that are there to compare
// relays.
func (b *tunnelBench) onSlowPath(name string) bool {
	return missing(name) == "" && !slices.Contains(proxies, name) && (b.chosen || name == native || name == direct)
}

// slow measures the slow path in rounds of its own.
func (b *tunnelBench) slow(ctx context.Context) (err error) {
	unwanted := func(c tunnelCase) bool { return !b.wanted(c.name) }
	designs := slices.DeleteFunc(slices.Clone(b.Designs), func(d string) bool { return !b.onSlowPath(d) })
	if len(designs) == 0 || len(slices.DeleteFunc(slowCases(here, b.Short), unwanted)) == 0 {
		return nil
	}
	path, err := newSlowPath()
	if err != nil {
		b.res.Note("the slow path was left out: %v", err)
		return nil
	}
	defer func() { err = errors.Join(err, path.net.Close()) }()
	a, err := newApp(path.laptop)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, a.close()) }()
	w := *b.workshop
	w.app, w.site, w.laptop = a.address(), path.site, path.laptop
	far := &tunnelBench{TunnelOptions: b.TunnelOptions, app: a, workshop: &w, res: b.res, tally: newTunnelTally()}
	far.Profiles, far.Rounds, far.Designs = "", min(b.Rounds, slowRounds), designs
	far.tally.cases = slices.DeleteFunc(slowCases(path.site, b.Short), unwanted)
	defer func() { err = errors.Join(err, far.stop()) }()
	if err := far.start(); err != nil {
		return err
	}
	if err := far.rounds(ctx); err != nil {
		return err
	}
	far.tally.rows(b.res)
	for _, c := range far.tally.cases {
		raw := samples(far.tally.raw[[2]string{c.name, native}], rate)
		if got, ok := ratioOf(far.tally.of(c.name, native, rate), raw); ok {
			b.tally.atLeast(c.name+": rate against plain TCP", 0.8, got)
		}
	}
	control, _ := os.ReadFile("/proc/sys/net/ipv4/tcp_congestion_control") // empty where there is none
	b.res.Note("congestion control on the slow path: %s", strings.TrimSpace(string(control)))
	for pair, c := range path.net.Counters() {
		b.res.Note("the slow path %s: %d packets, %d lost, %d more dropped", pair, c.Packets, c.Lost, c.Dropped()-c.Lost)
	}
	return nil
}
