package supervisor

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"os/exec"
	"slices"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/node/ipc"
	"trivet/node/traffic/steal"
)

// Defaults of a Config.
const (
	// DefaultHangAfter is how old the heartbeat may be.
	DefaultHangAfter = time.Second
	// DefaultStartWithin is how long a traffic process may take to its first
	// beat; a loaded machine is slow to start one.
	DefaultStartWithin = 15 * time.Second
	// DefaultDrain is how long a traffic process may take to end when asked
	// to: the time that it gives open connections, and some more.
	DefaultDrain = 12 * time.Second
	// DefaultRetireWithin is how long one may take to make room for the next. All that
	// is open there ends if it does not, and nobody waits for it.
	DefaultRetireWithin = 15 * time.Second
	// DefaultRestartMin and DefaultRestartMax are the wait before the next
	// start; it doubles as long as processes do not live for steady.
	DefaultRestartMin = 100 * time.Millisecond
	DefaultRestartMax = 5 * time.Second
)

// steady is how long a traffic process must live for the next one to start at
// once again.
const steady = 10 * time.Second

// Config describes a Holder. Durations that are zero have their default.
type Config struct {
	// Command makes the traffic process, not yet started. The holder adds the
	// socket as descriptor 3.
	Command func() *exec.Cmd
	// BootID names this life of the holder.
	BootID string
	// SkLookup tells whether connections can be stolen here; if not, Reason says
	// why.
	SkLookup bool
	Reason   string
	// TablePrefix, if Steal is false, has connections redirected by nftables; the names
	// of the rules' tables begin with it. Empty: that cannot be done either.
	TablePrefix string
	// Settings are passed on in the welcome.
	Settings json.RawMessage
	// PIDFile is where the id of the traffic process that serves is kept; empty for
	// nowhere.
	PIDFile string
	// Listen is where clients reach the node by themselves; empty: nowhere.
	Listen string

	HangAfter    time.Duration
	StartWithin  time.Duration
	RetireWithin time.Duration
	Drain        time.Duration
	RestartMin   time.Duration
	RestartMax   time.Duration

	Logger   *slog.Logger
	Registry prometheus.Registerer
}

func (c *Config) setDefaults() {
	set := func(d *time.Duration, v time.Duration) {
		if *d == 0 {
			*d = v
		}
	}
	set(&c.HangAfter, DefaultHangAfter)
	set(&c.StartWithin, DefaultStartWithin)
	set(&c.RetireWithin, DefaultRetireWithin)
	set(&c.Drain, DefaultDrain)
	set(&c.RestartMin, DefaultRestartMin)
	set(&c.RestartMax, DefaultRestartMax)
}

// Supervisor holds. Make one with New.
type Supervisor struct {
	cfg     Config
	pods    *podSet
	direct  *directListener
	metrics *metrics
	epoch   time.Time
	// news has an entry when a process has said or done something that Run has to look
	// at; calls are run by it, until over is closed.
	news  chan struct{}
	calls chan func()
	over  chan struct{}
	order *order

	mu sync.Mutex
	// lives are all traffic processes. One serves, one may be getting ready to; the
	// others keep what they have open.
	lives           map[*child]struct{} // guarded by mu
	serving, coming *child              // guarded by mu; nil: none; only Run changes them
}

// New makes a holder. Run closes what it owns.
func New(cfg Config) (*Supervisor, error) {
	h := newHolder(cfg)
	if cfg.SkLookup {
		beat, err := steal.NewBeat()
		if err != nil {
			return nil, err
		}
		h.pods.beat = beat
	}
	h.metrics = newMetrics(cfg.Registry, h)
	return h, nil
}

func newHolder(cfg Config) *Supervisor {
	cfg.setDefaults()
	h := &Supervisor{
		cfg: cfg, pods: &podSet{byUID: map[string]*pod{}, tablePrefix: cfg.TablePrefix}, direct: &directListener{address: cfg.Listen}, epoch: time.Now(),
		news: make(chan struct{}, 1), calls: make(chan func()), over: make(chan struct{}), lives: map[*child]struct{}{},
	}
	h.order = &order{Supervisor: h, wait: h.cfg.RestartMin}
	return h
}

// Backend returns the name of the usual way of stealing.
func (h *Supervisor) Backend() string {
	switch {
	case h.cfg.SkLookup:
		return steal.NameSkLookup
	case h.cfg.TablePrefix != "":
		return steal.NameNFTables
	}
	return steal.NameProxy
}

// Run keeps a traffic process until ctx ends, then has all end and gives all pods
// back.
func (h *Supervisor) Run(ctx context.Context) (err error) {
	defer func() {
		close(h.over)
		err = errors.Join(err, h.close())
	}()
	h.order.run(ctx)
	return nil
}

// poke has Run look at the processes.
func (h *Supervisor) poke() {
	select {
	case h.news <- struct{}{}:
	default:
	}
}

// ErrStopped: the holder does not run any more.
var ErrStopped = errors.New("the node is stopping")

// call has Run call f, and returns its error.
func (h *Supervisor) call(f func() error) error {
	answer := make(chan error, 1)
	select {
	case h.calls <- func() { answer <- f() }:
		return <-answer
	case <-h.over:
		return ErrStopped
	}
}

func (h *Supervisor) close() error {
	err := errors.Join(h.pods.close(), h.direct.close())
	if h.pods.beat != nil {
		err = errors.Join(err, h.pods.beat.Close())
	}
	return err
}

// now is the time since the holder was made.
func (h *Supervisor) now() time.Duration { return time.Since(h.epoch) }

// current returns the process that serves, nil if none does.
func (h *Supervisor) current() *child {
	h.mu.Lock()
	defer h.mu.Unlock()
	return h.serving
}

// all returns all processes.
func (h *Supervisor) all() []*child {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.Collect(maps.Keys(h.lives))
}

// Ready returns nil when traffic is served and the manager gives orders, else
// what is missing.
func (h *Supervisor) Ready() error {
	l := h.current()
	switch {
	case l == nil:
		return errors.New("no traffic process runs")
	case !l.beats():
		return errors.New("the traffic process shows no heartbeat")
	case !l.connected():
		return errors.New("no server of the manager gives orders")
	}
	return nil
}

// Warning returns what is wrong though the node is ready; "" for nothing.
func (h *Supervisor) Warning() string {
	if l := h.current(); l != nil {
		return l.notice()
	}
	return ""
}

// Metrics returns the metrics of the traffic process that serves.
func (h *Supervisor) Metrics(ctx context.Context) ([]byte, error) {
	l := h.current()
	if l == nil || !l.heard().greeted {
		return nil, errors.New("no traffic process runs")
	}
	return l.server.Metrics(ctx)
}

// Signal sends all traffic processes a signal.
func (h *Supervisor) Signal(sig os.Signal) {
	for _, l := range h.all() {
		// It fails for a process that has just ended; the next one starts
		// afresh.
		_ = l.proc.Signal(sig)
	}
}

// Attach makes or finds the attachment to a pod; see handoff.Handler.
func (h *Supervisor) Attach(ctx context.Context, r ipc.AttachRequest) (ipc.Attached, []*os.File, error) {
	a, files, err := h.pods.attach(ctx, r)
	if err != nil {
		h.cfg.Logger.Error("pod is not attached", "uid", r.UID, "netns", r.Net.String(), "err", err)
		return a, files, err
	}
	h.cfg.Logger.Debug("pod is attached", "uid", r.UID, "netns", r.Net.String(), "backend", a.Backend)
	return a, files, nil
}

// Detach ends an attachment; see handoff.Handler.
func (h *Supervisor) Detach(uid string) error { return h.pods.detach(uid) }

// writePID keeps the process's id for people and scripts.
func (h *Supervisor) writePID(pid int) {
	if h.cfg.PIDFile == "" {
		return
	}
	tmp := h.cfg.PIDFile + ".new"
	err := os.WriteFile(tmp, fmt.Appendf(nil, "%d\n", pid), 0o644)
	if err == nil {
		err = os.Rename(tmp, h.cfg.PIDFile)
	}
	if err != nil {
		h.cfg.Logger.Error("process id of the traffic process is not kept", "err", err)
	}
}

func (h *Supervisor) removePID() {
	if h.cfg.PIDFile != "" {
		_ = os.Remove(h.cfg.PIDFile) // it may never have been written
	}
}
