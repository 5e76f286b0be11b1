//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/auth/provision"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
)

const (
	// deliveryTargetMillis is the target p99 delivery latency.
	deliveryTargetMillis = 500
	// watchedAgents is the number of agents in a snapshot.
	watchedAgents = 20
	// deliveryTimeout bounds the wait for a change to reach every watcher.
	deliveryTimeout = 30 * time.Second
)

// WatchOptions configures [Watch].
type WatchOptions struct {
	// Exe is the trivet binary.
	Exe string
	// Dir, if set, holds the servers' data and logs and is kept after the run.
	Dir string
	// Watchers are spread over Connections.
	Watchers, Connections int
	// Changes is the number of changes to measure.
	Changes int
	// Progress receives progress messages.
	Progress io.Writer
}

// Watch measures how long a change to an agent takes to reach many watchers. The
// time includes the write itself.
func Watch(ctx context.Context, o WatchOptions) (*Result, error) {
	res := NewResult("watch")
	for _, kind := range []watchKind{deltaWatch, snapshotWatch} {
		if err := o.measure(ctx, kind, res); err != nil {
			return nil, fmt.Errorf("%s: %w", kind.name, err)
		}
	}
	return res, nil
}

// A watchKind is one of the RPCs that watch agents.
type watchKind struct {
	name string
	// open starts a watch and returns a function that receives one message.
	open func(ctx context.Context, c managersvc.ManagerClient, s *manager.SessionInfo) (recv func() error, err error)
}

var (
	deltaWatch = watchKind{
		name: "deltas (Telepresence 2.30)",
		open: func(ctx context.Context, c managersvc.ManagerClient, s *manager.SessionInfo) (func() error, error) {
			w, err := c.WatchAgentsDelta(ctx, s)
			return func() error { _, err := w.Recv(); return err }, err
		},
	}
	snapshotWatch = watchKind{
		name: "snapshots (Telepresence 2.20)",
		open: func(ctx context.Context, c managersvc.ManagerClient, s *manager.SessionInfo) (func() error, error) {
			w, err := c.WatchAgents(ctx, s)
			return func() error { _, err := w.Recv(); return err }, err
		},
	}
)

func (o WatchOptions) measure(ctx context.Context, kind watchKind, res *Result) (err error) {
	// On a shared cluster, the departure of earlier watchers would count as the cost of these.
	dir := o.Dir
	if dir != "" {
		dir = filepath.Join(dir, strings.Fields(kind.name)[0])
	}
	t, cleanup, err := startTrivet(ctx, o.Exe, &dir)
	if err != nil {
		return err
	}
	defer func() { err = errors.Join(err, cleanup()) }()
	a := &watcherGroup{t: t, delivered: make(chan time.Time, o.Watchers)}
	ctx, cancel := context.WithCancel(ctx)
	defer func() { cancel(); err = errors.Join(err, a.close()) }()
	change, err := a.createAgents(ctx)
	if err != nil {
		return err
	}
	if err := a.startWatches(ctx, o, kind); err != nil {
		return err
	}
	fmt.Fprintf(o.Progress, "%s: started %d watchers\n", kind.name, o.Watchers)
	cpu0, err := t.cpu()
	if err != nil {
		return err
	}
	var p50, p99, last []float64
	for range o.Changes {
		start := time.Now()
		if err := change(ctx); err != nil {
			return fmt.Errorf("update agent: %w", err)
		}
		elapsed, err := a.collectLatencies(ctx, o.Watchers, start)
		if err != nil {
			return err
		}
		p50, p99, last = append(p50, percentile(elapsed, 50)), append(p99, percentile(elapsed, 99)), append(last, percentile(elapsed, 100))
	}
	cpu1, err := t.cpu()
	if err != nil {
		return err
	}
	name := fmt.Sprintf("%d watchers over %d connections, %s", o.Watchers, o.Connections, kind.name)
	res.Add(name, "delivery, p50", "ms", p50)
	row := res.Add(name, "delivery, p99", "ms", p99)
	res.Add(name, "delivery, max", "ms", last)
	res.Add(name, "server CPU per change", "s", []float64{(cpu1 - cpu0).Seconds() / float64(o.Changes)})
	res.Targets = append(res.Targets, Target{
		Name: "p99, " + kind.name, Want: "< 500 ms", Got: row.Median, Met: row.Median < deliveryTargetMillis,
	})
	return nil
}

// A watcherGroup is a set of watching clients.
type watcherGroup struct {
	t     *trivetStore
	conns []*grpc.ClientConn
	wg    sync.WaitGroup
	// delivered receives the arrival time of each message.
	delivered chan time.Time
}

// createAgents creates the watched agents and returns a function that updates one.
func (a *watcherGroup) createAgents(ctx context.Context) (change func(context.Context) error, err error) {
	cc, err := a.t.dialAs(0, provision.NodesDir)
	if err != nil {
		return nil, err
	}
	a.conns = append(a.conns, cc)
	p := &population{t: a.t, nodes: []*grpc.ClientConn{cc}}
	if err := p.startFakeNode(ctx, ctx, watchedAgents); err != nil {
		return nil, err
	}
	m := managersvc.NewManagerClient(cc)
	arrive := func(ctx context.Context, i, port int) error {
		info := newAgentInfo(i)
		info.ApiPort = int32(port)
		_, err := m.ArriveAsAgent(ctx, info)
		return err
	}
	for i := range watchedAgents {
		if err := arrive(ctx, i, 1); err != nil {
			return nil, err
		}
	}
	a.wg.Go(func() { p.wg.Wait() })
	port := 1
	return func(ctx context.Context) error {
		port++
		return arrive(ctx, 0, port)
	}, nil
}

// startWatches opens the watches and waits until each has received the initial
// state.
func (a *watcherGroup) startWatches(ctx context.Context, o WatchOptions, kind watchKind) error {
	for i := range o.Connections {
		cc, err := a.t.dialAs(i%len(a.t.procs), provision.ClientsDir)
		if err != nil {
			return err
		}
		a.conns = append(a.conns, cc)
	}
	conns := a.conns[len(a.conns)-o.Connections:]
	fill, done := context.WithTimeout(ctx, populateTimeout)
	defer done()
	return forEach(fill, o.Watchers, func(_ context.Context, i int) error {
		m := managersvc.NewManagerClient(conns[i%len(conns)])
		s, err := m.ArriveAsClient(ctx, newClientInfo("watcher", i, version), grpc.WaitForReady(true))
		if err != nil {
			return err
		}
		recv, err := kind.open(ctx, m, s)
		if err != nil {
			return err
		}
		if err := recv(); err != nil {
			return err
		}
		a.wg.Go(func() { a.recordDeliveries(ctx, recv) })
		return nil
	})
}

// recordDeliveries reports the arrival time of each message until the watch ends.
func (a *watcherGroup) recordDeliveries(ctx context.Context, recv func() error) {
	for recv() == nil {
		select {
		case a.delivered <- time.Now():
		case <-ctx.Done():
			return
		}
	}
}

// collectLatencies waits for n deliveries and returns their latencies in
// milliseconds.
func (a *watcherGroup) collectLatencies(ctx context.Context, n int, start time.Time) ([]float64, error) {
	limit := time.NewTimer(deliveryTimeout)
	defer limit.Stop()
	elapsed := make([]float64, 0, n)
	for len(elapsed) < n {
		select {
		case at := <-a.delivered:
			elapsed = append(elapsed, float64(at.Sub(start))/float64(time.Millisecond))
		case <-limit.C:
			return nil, fmt.Errorf("only %d of %d watchers received the change within %s", len(elapsed), n, deliveryTimeout)
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	return elapsed, nil
}

func (a *watcherGroup) close() error {
	a.wg.Wait()
	var errs []error
	for _, cc := range a.conns {
		errs = append(errs, cc.Close())
	}
	return errors.Join(errs...)
}
