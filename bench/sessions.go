//go:build linux

package bench

import (
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"trivet/internal/auth/provision"
	"trivet/proto/telepresence/manager"
	"trivet/proto/telepresence/managersvc"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

const (
	// Heartbeat intervals of Telepresence 2.20 peers and 2.30 agents.
	heartbeatV220 = 5 * time.Second
	heartbeatV230 = 60 * time.Second
	// heartbeatWorkers bounds the heartbeats in flight. Each may wait 50 ms to be
	// batched to the leader.
	heartbeatWorkers = 4096
	// Performance targets.
	targetLeaderCores  = 1.0
	targetSessionBytes = 4 << 10
)

// SessionsOptions configures [Sessions].
type SessionsOptions struct {
	// Exe is the trivet binary.
	Exe string
	// Dir, if set, holds the servers' data and logs and is kept after the run.
	Dir string
	// Sessions are spread over Connections. Half simulate Telepresence 2.20 and half
	// 2.30.
	Sessions, Connections int
	// Rounds is the number of measurements, and Time the length of each.
	Rounds int
	Time   time.Duration
	// Progress receives progress messages.
	Progress io.Writer
}

// Sessions measures the cost of keeping many sessions alive.
func Sessions(ctx context.Context, o SessionsOptions) (res *Result, err error) {
	res = NewResult("sessions")
	t, cleanup, err := startTrivet(ctx, o.Exe, &o.Dir)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, cleanup()) }()
	leader, err := t.leader(ctx)
	if err != nil {
		return nil, err
	}
	before, err := processRSS(t.procs[leader].PID())
	if err != nil {
		return nil, err
	}
	h, err := startSessionLoad(ctx, t, o)
	if err != nil {
		return nil, err
	}
	defer func() { err = errors.Join(err, h.close()) }()
	after, err := processRSS(t.procs[leader].PID())
	if err != nil {
		return nil, err
	}
	var cores, all, rates, p50, p99 []float64
	for round := range o.Rounds {
		r, err := measureHeartbeats(ctx, t, leader, h, o.Time)
		if err != nil {
			return nil, err
		}
		cores, all = append(cores, r.leaderCores), append(all, r.totalCores)
		p50, p99 = append(p50, percentile(r.latencies, 50)), append(p99, percentile(r.latencies, 99))
		rates = append(rates, r.rate)
		fmt.Fprintf(o.Progress, "round %d: leader used %.2f cores, %.0f heartbeats per second\n", round+1, cores[round], rates[round])
	}
	if now, err := t.leader(ctx); err != nil || now != leader {
		return nil, errors.Join(err, errors.New("leader changed during the measurement; the machine is too busy"))
	}
	lost, err := h.countLost(ctx)
	if err != nil {
		return nil, err
	}
	name := fmt.Sprintf("%d sessions over %d connections", o.Sessions, o.Connections)
	used := res.Add(name, "leader CPU", "cores", cores)
	res.Add(name, "total server CPU", "cores", all)
	rate := res.Add(name, "heartbeats", "/s", rates)
	res.Add(name, "heartbeat, p50", "ms", p50)
	res.Add(name, "heartbeat, p99", "ms", p99)
	perSession := res.Add(name, "leader memory per session", "bytes", []float64{float64(after-before) / float64(o.Sessions)})
	gone := res.Add(name, "sessions lost", "sessions", []float64{lost})
	failed := res.Add(name, "failed heartbeats", "calls", []float64{float64(h.failed.Load())})
	// A machine that cannot carry the load says nothing about its cost.
	minRate := 0.95 * float64(o.Sessions) / 2 * (1/heartbeatV220.Seconds() + 1/heartbeatV230.Seconds())
	fullRate := rate.Median >= minRate
	res.Targets = append(
		res.Targets,
		Target{Name: "heartbeats per second", Want: fmt.Sprintf(">= %.0f", minRate), Got: rate.Median, Met: fullRate},
		Target{Name: "leader CPU", Want: "< 1 core at that rate", Got: used.Median, Met: fullRate && used.Median < targetLeaderCores},
		Target{Name: "memory per session", Want: "< 4096 bytes", Got: perSession.Median, Met: perSession.Median < targetSessionBytes},
		Target{Name: "sessions lost", Want: "0", Got: gone.Median, Met: gone.Median == 0 && failed.Median == 0},
	)
	return res, nil
}

// A heartbeatRound is one measurement of the sessions' load.
type heartbeatRound struct {
	leaderCores, totalCores float64
	rate                    float64   // heartbeats per second
	latencies               []float64 // milliseconds
}

// measureHeartbeats records the heartbeats of h and the servers' CPU time for the duration of window.
func measureHeartbeats(ctx context.Context, t *trivetStore, leader int, h *sessionLoad, window time.Duration) (heartbeatRound, error) {
	c0, err := processCPU(t.procs[leader])
	if err != nil {
		return heartbeatRound{}, err
	}
	a0, err := t.cpu()
	if err != nil {
		return heartbeatRound{}, err
	}
	h.startRecording()
	start := time.Now()
	if err := sleep(ctx, window); err != nil {
		return heartbeatRound{}, err
	}
	elapsed := time.Since(start).Seconds()
	c1, err := processCPU(t.procs[leader])
	if err != nil {
		return heartbeatRound{}, err
	}
	a1, err := t.cpu()
	if err != nil {
		return heartbeatRound{}, err
	}
	lat := h.stopRecording()
	return heartbeatRound{
		leaderCores: (c1 - c0).Seconds() / elapsed,
		totalCores:  (a1 - a0).Seconds() / elapsed,
		rate:        float64(len(lat)) / elapsed,
		latencies:   lat,
	}, nil
}

// startTrivet starts a trivet store without limits. The caller must call cleanup.
func startTrivet(ctx context.Context, exe string, dir *string) (t *trivetStore, cleanup func() error, err error) {
	remove := func() error { return nil }
	if *dir == "" {
		*dir, err = os.MkdirTemp("", "trivet-bench-")
		if err != nil {
			return nil, nil, fmt.Errorf("create temporary directory: %w", err)
		}
		remove = func() error { return os.RemoveAll(*dir) }
	}
	if t, err = newTrivet(trivetOptions{exe: exe, dir: filepath.Join(*dir, "trivet")}); err != nil {
		return nil, nil, errors.Join(err, remove())
	}
	cleanup = func() error { return errors.Join(t.close(), remove()) }
	sctx, cancel := context.WithTimeout(ctx, startTimeout)
	defer cancel()
	err = t.start(sctx)
	if err == nil {
		err = t.raiseLimits(sctx)
	}
	if err != nil {
		return nil, nil, errors.Join(err, cleanup())
	}
	return t, cleanup, nil
}

// A sessionLoad keeps a set of sessions alive.
type sessionLoad struct {
	t        *trivetStore
	sessions int
	conns    []*grpc.ClientConn
	failed   atomic.Uint64
	cancel   context.CancelFunc
	wg       sync.WaitGroup

	mu        sync.Mutex
	latencies []float64 // milliseconds; guarded by mu
	recording bool      // guarded by mu
}

// startSessionLoad creates the sessions and starts their heartbeats.
func startSessionLoad(ctx context.Context, t *trivetStore, o SessionsOptions) (*sessionLoad, error) {
	h := &sessionLoad{t: t, sessions: o.Sessions}
	for i := range o.Connections {
		cc, err := t.dialAs(i%len(t.procs), provision.ClientsDir)
		if err != nil {
			return nil, errors.Join(err, h.close())
		}
		h.conns = append(h.conns, cc)
	}
	start := time.Now()
	ids := make([]*manager.SessionInfo, o.Sessions)
	runCtx, cancel := context.WithCancel(ctx)
	h.cancel = cancel
	fill, done := context.WithTimeout(ctx, populateTimeout)
	defer done()
	err := forEach(fill, o.Sessions, func(ctx context.Context, i int) (err error) {
		version := "2.20.2"
		if i%2 == 1 {
			version = "2.30.0"
		}
		ids[i], err = h.client(i).ArriveAsClient(ctx, newClientInfo("client", i, version), grpc.WaitForReady(true))
		return err
	})
	if err != nil {
		return nil, errors.Join(fmt.Errorf("create %d sessions: %w", o.Sessions, err), h.close())
	}
	fmt.Fprintf(o.Progress, "created %d sessions in %s\n", o.Sessions, time.Since(start).Round(time.Second))
	due := make(chan int, heartbeatWorkers)
	for range heartbeatWorkers {
		h.wg.Go(func() {
			for i := range due {
				h.sendHeartbeat(runCtx, i, ids[i])
			}
		})
	}
	h.wg.Go(func() {
		defer close(due)
		h.scheduleHeartbeats(runCtx, due)
	})
	return h, nil
}

func (h *sessionLoad) client(i int) managersvc.ManagerClient {
	return managersvc.NewManagerClient(h.conns[i%len(h.conns)])
}

// scheduleHeartbeats sends session indexes to due, spread evenly over each
// interval.
func (h *sessionLoad) scheduleHeartbeats(ctx context.Context, due chan<- int) {
	const step = 10 * time.Millisecond
	tick := time.NewTicker(step)
	defer tick.Stop()
	var sent [2]int
	start := time.Now()
	for {
		select {
		case <-tick.C:
		case <-ctx.Done():
			return
		}
		for kind, every := range [2]time.Duration{heartbeatV220, heartbeatV230} {
			half := (h.sessions + 1 - kind) / 2
			want := int(float64(half) * time.Since(start).Seconds() / every.Seconds())
			for ; sent[kind] < want; sent[kind]++ {
				select {
				case due <- 2*(sent[kind]%half) + kind:
				case <-ctx.Done():
					return
				}
			}
		}
	}
}

func (h *sessionLoad) sendHeartbeat(ctx context.Context, i int, session *manager.SessionInfo) {
	ctx, cancel := context.WithTimeout(ctx, heartbeatV220*3)
	defer cancel()
	start := time.Now()
	_, err := h.client(i).Remain(ctx, &manager.RemainRequest{Session: session}, grpc.WaitForReady(true))
	if err != nil {
		if ctx.Err() == nil {
			h.failed.Add(1)
		}
		return
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.recording {
		h.latencies = append(h.latencies, float64(time.Since(start))/float64(time.Millisecond))
	}
}

func (h *sessionLoad) startRecording() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.recording, h.latencies = true, nil
}

func (h *sessionLoad) stopRecording() []float64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.recording = false
	return h.latencies
}

// countLost returns the most sessions missing on any one server.
func (h *sessionLoad) countLost(ctx context.Context) (float64, error) {
	ops, closeAll, err := h.t.operators()
	if err != nil {
		return 0, err
	}
	defer closeAll()
	worst := 0
	for i, op := range ops {
		st, err := op.Status(ctx, new(operatorv1.StatusRequest), grpc.WaitForReady(true))
		if err != nil {
			return 0, fmt.Errorf("get status of %s: %w", h.t.procs[i].Name, err)
		}
		worst = max(worst, h.sessions-int(st.GetClients()))
	}
	return float64(worst), nil
}

func (h *sessionLoad) close() error {
	if h.cancel != nil {
		h.cancel()
	}
	h.wg.Wait()
	var errs []error
	for _, cc := range h.conns {
		errs = append(errs, cc.Close())
	}
	return errors.Join(errs...)
}
