// Package keep runs a process of the node that nothing depends on: the debug
// process. It starts it, watches its heartbeat, and replaces it when it ends or
// hangs, with growing delay.
//
// The traffic process has a keeper of its own, package holder, which holds
// descriptors for it and is quick to replace it. Here nothing is held, and the node
// is well without the process: its end is a line in the log and a count.
//
// Run is the loop; it keeps its OS thread, because the kernel ties the death signal
// of a child to the thread that started it. Metrics may be called from any
// goroutine. When Run returns, the process has ended.
package keep

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/node/ipc"
)

const (
	// DefaultHangAfter is how old the heartbeat may be; such a process has a low
	// priority and may have to wait long for its turn.
	DefaultHangAfter = 20 * time.Second
	// drain is how long the process may take to end when asked to.
	drain = 5 * time.Second
	// restartMin and restartMax are the wait before the next start; it doubles as
	// long as processes do not live for steady.
	restartMin = 200 * time.Millisecond
	restartMax = 30 * time.Second
	steady     = time.Minute
)

// Config describes a Keeper.
type Config struct {
	// Name is what the process is called, in messages and metrics.
	Name string
	// Command makes the process, not yet started. It gets a socket as descriptor 3,
	// over which it has to speak package handoff.
	Command func() *exec.Cmd
	// Settings are passed on in the welcome.
	Settings json.RawMessage
	// PIDFile is where the id of the process is kept.
	PIDFile string
	// HangAfter is how old the heartbeat may be; 0: DefaultHangAfter.
	HangAfter time.Duration

	Logger   *slog.Logger
	Registry prometheus.Registerer
}

// Keeper keeps a process. Make one with New.
type Keeper struct {
	cfg      Config
	up       prometheus.Gauge
	restarts prometheus.Counter
	epoch    time.Time
	beat     atomic.Int64 // when it was heard last, in nanoseconds since epoch

	mu     sync.Mutex
	server *ipc.Server // guarded by mu; nil while no process runs
}

// New makes a keeper.
func New(cfg Config) *Keeper {
	cfg.HangAfter = cmp.Or(cfg.HangAfter, DefaultHangAfter)
	prefix := "trivet_node_" + cfg.Name
	k := &Keeper{
		cfg: cfg, epoch: time.Now(),
		up: prometheus.NewGauge(prometheus.GaugeOpts{
			Name: prefix + "_up", Help: "1 while a " + cfg.Name + " process runs that has shown a heartbeat.",
		}),
		restarts: prometheus.NewCounter(prometheus.CounterOpts{
			Name: prefix + "_restarts_total", Help: "Times that the " + cfg.Name + " process ended or hung and was replaced.",
		}),
	}
	cfg.Registry.MustRegister(k.up, k.restarts)
	return k
}

// Run keeps a process until ctx ends, and then has it end.
func (k *Keeper) Run(ctx context.Context) {
	runtime.LockOSThread()
	defer runtime.UnlockOSThread()
	for wait := restartMin; ; wait = min(2*wait, restartMax) {
		began := time.Now()
		err := k.live(ctx)
		if ctx.Err() != nil {
			return
		}
		k.restarts.Inc()
		if time.Since(began) >= steady {
			wait = restartMin
		}
		k.cfg.Logger.Error("a process of the node ended, the next one will start", "name", k.cfg.Name, "err", err, "delay", wait)
		select {
		case <-time.After(wait):
		case <-ctx.Done():
			return
		}
	}
}

// live is the life of one process, to its end. The error says how it ended.
func (k *Keeper) live(ctx context.Context) error {
	server, socket, err := ipc.Pair()
	if err != nil {
		return err
	}
	defer server.Close()
	cmd := k.cfg.Command()
	cmd.ExtraFiles = []*os.File{socket}
	// A group of its own: what a terminal sends to the foreground is for the node,
	// which then tells the process.
	cmd.SysProcAttr = &syscall.SysProcAttr{Setpgid: true, Pdeathsig: syscall.SIGTERM}
	k.beat.Store(int64(time.Since(k.epoch)))
	err = cmd.Start()
	socket.Close()
	if err != nil {
		return fmt.Errorf("start it: %w", err)
	}
	exited := make(chan error, 1)
	go func() { exited <- cmd.Wait() }()
	served := make(chan struct{})
	go func() {
		defer close(served)
		if err := server.Serve(context.WithoutCancel(ctx), k); err != nil {
			k.cfg.Logger.Error("a process of the node does not keep to the protocol", "name", k.cfg.Name, "err", err)
			_ = cmd.Process.Kill() // it may have ended
		}
	}()
	k.started(server, cmd.Process.Pid)
	defer func() {
		k.stopped()
		server.Close()
		<-served
	}()
	return k.watch(ctx, cmd.Process, exited)
}

// watch returns when the process has ended: by itself, because it hung, or because
// ctx asked it to.
func (k *Keeper) watch(ctx context.Context, p *os.Process, exited <-chan error) error {
	tick := time.NewTicker(k.cfg.HangAfter / 10)
	defer tick.Stop()
	last := time.Now()
	for {
		select {
		case err := <-exited:
			return ended(err)
		case <-ctx.Done():
			_ = p.Signal(syscall.SIGTERM) // it may have ended
			timer := time.AfterFunc(drain, func() { _ = p.Kill() })
			defer timer.Stop()
			return ended(<-exited)
		case now := <-tick.C:
			pause := now.Sub(last)
			last = now
			// Who was not running itself cannot say that the other was not.
			if pause > k.cfg.HangAfter/2 || time.Since(k.epoch)-time.Duration(k.beat.Load()) < k.cfg.HangAfter {
				continue
			}
			_ = p.Kill() // it may have ended
			return errors.Join(errors.New("it showed no heartbeat and was killed"), ended(<-exited))
		}
	}
}

// ended says how a process ended, also when it was with status 0: it was not asked
// to.
func ended(err error) error {
	if err == nil {
		return errors.New("it ended by itself")
	}
	return err
}

func (k *Keeper) started(s *ipc.Server, pid int) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.server = s
	if err := os.WriteFile(k.cfg.PIDFile, fmt.Appendf(nil, "%d\n", pid), 0o644); err != nil {
		k.cfg.Logger.Error("the id of a process is not kept", "name", k.cfg.Name, "err", err)
	}
	k.cfg.Logger.Info("a process of the node has started", "name", k.cfg.Name, "pid", pid)
}

func (k *Keeper) stopped() {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.server = nil
	k.up.Set(0)
	_ = os.Remove(k.cfg.PIDFile) // it may never have been written
}

// Metrics returns the metrics of the process, in Prometheus's text form.
func (k *Keeper) Metrics(ctx context.Context) ([]byte, error) {
	k.mu.Lock()
	s := k.server
	k.mu.Unlock()
	if s == nil {
		return nil, fmt.Errorf("no %s process runs", k.cfg.Name)
	}
	return s.Metrics(ctx)
}

// Welcome implements handoff.Handler.
func (k *Keeper) Welcome(int) (ipc.Welcome, *os.File, error) {
	return ipc.Welcome{Settings: k.cfg.Settings}, nil, nil
}

// Heartbeat implements handoff.Handler.
func (k *Keeper) Heartbeat() {
	k.beat.Store(int64(time.Since(k.epoch)))
	k.up.Set(1)
}

// errNothingHeld refuses what only a traffic process may ask for.
var errNothingHeld = errors.New("nothing is held for this process")

// Attach implements handoff.Handler.
func (k *Keeper) Attach(context.Context, ipc.AttachRequest) (ipc.Attached, []*os.File, error) {
	return ipc.Attached{}, nil, errNothingHeld
}

// Detach implements handoff.Handler.
func (k *Keeper) Detach(string) error { return errNothingHeld }

// Status implements handoff.Handler.
func (k *Keeper) Status(ipc.Status) {}

// Ready implements handoff.Handler.
func (k *Keeper) Ready() {}

// Retired implements handoff.Handler.
func (k *Keeper) Retired([]string) {}

// PassConn implements handoff.Handler.
func (k *Keeper) PassConn(string, *os.File, []byte) error { return errNothingHeld }

// Listen implements handoff.Handler.
func (k *Keeper) Listen() (*os.File, error) { return nil, errNothingHeld }
