//go:build linux

package worker

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"os"
	"os/exec"
	"sync"
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/actor"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modpolicy"
	"trivet/internal/runtime/panics"
	"trivet/internal/sys/netns"
	"trivet/internal/sys/spawn"
	"trivet/node/nodehealth"
	"trivet/node/observe/symbols"
	"trivet/rowset"
)

// startTimeout limits the time to start or check a module. A Go guest compiles for several seconds.
const startTimeout = 2 * time.Minute

// maxStarting limits concurrent starts and checks, which is when a worker needs the
// most memory.
const maxStarting = 4

// Config configures a [Host].
type Config struct {
	// Command returns an unstarted command that calls [Run] with file descriptor 3.
	Command func() *exec.Cmd
	Limits  modpolicy.Limits
	// CacheDir, if set, keeps the machine code of recent guests. Only root may be able to write there.
	CacheDir string
	// Memory, if set, describes the cgroup that the Host shares with its workers.
	Memory func() Memory
	// Network is the namespace whose interfaces and sockets modules see. The default is
	// that of this process. It must outlive the Host.
	Network *netns.Handle
	// LocalPID is as in [symbols.Opener].
	LocalPID func(uint32) (int, bool)
	// Health, if set, has the workers killed that hang.
	Health *nodehealth.Tracker
	// Output, if set, receives the log lines of workers in place of Logger.
	Output func(line string)
	Logger *slog.Logger
	// Events, if set, receives the encoded calls of the guest, for package eventfile. The Host must
	// then run only one module, which fails if a write does.
	Events io.Writer
}

// Memory describes the memory that the modules of a node share.
type Memory struct {
	// LimitMiB is 0 if there is no limit.
	LimitMiB int
	// OOMKills counts the processes that the kernel has killed for lack of memory.
	OOMKills uint64
}

// A Filter limits the processes whose events a module handles. The zero value has no limit.
type Filter struct {
	// Includes and Strict are as in [instance.Config]. Of those in Prepare and Start, the latter's is called.
	Includes func(cgroup uint64, pid uint32) bool
	Strict   bool
	// Scoped enables [Worker.Skip].
	Scoped bool
	// Routes is as in [instance.Config]. Only that of Start is used.
	Routes func(cgroup uint64, pid uint32) string
}

// A Host starts worker processes. It is safe for concurrent use.
type Host struct {
	cfg      Config
	spawner  *spawn.Spawner
	opener   symbols.Opener
	starting chan struct{} // semaphore
	cache    codeCache
	// standbys maps a *modbundle.Bundle to the *standby that Prepare has left for it.
	standbys sync.Map
}

// New returns a Host. The caller must close it after all its workers have exited.
func New(cfg Config) *Host {
	if cfg.Memory == nil {
		cfg.Memory = func() Memory { return Memory{} }
	}
	return &Host{
		cfg: cfg, spawner: spawn.New(), opener: symbols.Opener{LocalPID: cfg.LocalPID},
		starting: make(chan struct{}, maxStarting), cache: codeCache{dir: cfg.CacheDir, busy: make(chan struct{}, 1)},
	}
}

// Close releases the Host and kills any remaining workers.
func (h *Host) Close() { h.spawner.Close() }

// Check runs a pre-flight check: it loads the module's programs, verifies their
// attach targets and starts the guest, without attaching the programs.
func (h *Host) Check(ctx context.Context, b *modbundle.Bundle, f Filter) error {
	_, err := h.startModule(ctx, b, f, msgCheck, nil)
	return err
}

// A turn is what a worker needs once it may attach its programs.
type turn struct {
	sinks  []func(rowset.Block)
	filter Filter
}

// A standby is a worker that waits to attach its programs.
type standby struct {
	turn   chan turn
	cancel context.CancelFunc
	done   chan struct{} // closed once worker or err is set
	worker *Worker
	err    error
}

// Prepare does the slow part of [Host.Start] while an earlier version still runs. Its worker waits for a
// call of Start with the same b, and exits if ctx is done before that call returns.
func (h *Host) Prepare(ctx context.Context, b *modbundle.Bundle, f Filter) error {
	ctx, cancel := context.WithCancel(ctx)
	s := &standby{turn: make(chan turn, 1), cancel: cancel, done: make(chan struct{})}
	prepared := make(chan struct{})
	go func() {
		defer close(s.done)
		defer cancel()
		defer h.standbys.CompareAndDelete(b, s)
		defer panics.RecoverTo(&s.err)
		s.worker, s.err = h.startModule(ctx, b, f, msgRun, func(ctx context.Context) (turn, error) {
			h.standbys.Store(b, s)
			close(prepared)
			select {
			case t := <-s.turn:
				return t, nil
			case <-ctx.Done():
				return turn{}, context.Cause(ctx)
			}
		})
	}()
	select {
	case <-prepared:
		return nil
	case <-s.done:
		return s.err
	}
}

// Start runs a module in a new worker. It needs a sink for each table, in the order of
// [modbundle.Manifest.Split]. The sinks receive validated blocks, one call at a time, and
// must not retain their data. ctx applies only to startup. If Start fails, the worker has
// exited.
func (h *Host) Start(ctx context.Context, b *modbundle.Bundle, f Filter, sinks ...func(rowset.Block)) (*Worker, error) {
	t := turn{sinks, f}
	if found, ok := h.standbys.LoadAndDelete(b); ok {
		s := found.(*standby)
		ctx, cancel := context.WithTimeout(ctx, startTimeout)
		defer cancel()
		defer actor.AllowStall(ctx)()
		defer context.AfterFunc(ctx, s.cancel)()
		s.turn <- t
		<-s.done
		return s.worker, s.err
	}
	kind := msgRun
	if h.cfg.Events != nil {
		kind = msgRecord
	}
	return h.startModule(ctx, b, f, kind, func(context.Context) (turn, error) { return t, nil })
}

// startModule starts a worker and waits until it is ready or has exited. awaitTurn is nil for a check.
func (h *Host) startModule(
	ctx context.Context, b *modbundle.Bundle, f Filter, kind messageKind, awaitTurn func(context.Context) (turn, error),
) (*Worker, error) {
	if err := h.cfg.Limits.Admit(b.Manifest); err != nil {
		return nil, err
	}
	admitted := actor.AllowStall(ctx)
	select {
	case h.starting <- struct{}{}:
		admitted()
		defer func() { <-h.starting }()
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	request, err := encodeRequest(kind, b, settings{
		Limits: h.cfg.Limits, CacheDir: h.cache.find(b.Guest()), Filtered: f.Includes != nil, Strict: f.Strict, Scoped: f.Scoped,
	})
	if err != nil {
		return nil, err
	}
	w := h.newWorker(b.Manifest, kind)
	if err := h.startProcess(w); err != nil {
		return nil, err
	}
	timedOut := errs.Errorf(codes.DeadlineExceeded, "module did not start within %s", startTimeout)
	ctx, cancel := context.WithTimeoutCause(ctx, startTimeout, timedOut)
	defer cancel()
	defer context.AfterFunc(ctx, func() { w.kill(context.Cause(ctx)) })()
	if awaitTurn != nil {
		w.awaitTurn = func() (turn, error) { return awaitTurn(ctx) }
	}
	go func() {
		defer close(w.done)
		w.serve(ctx, request)
	}()
	defer actor.AllowStall(ctx)()
	select {
	case <-w.ready:
	case <-w.done:
		if err := w.Err(); err != nil && !w.started {
			return nil, err
		}
	}
	return w, nil
}

func encodeRequest(kind messageKind, b *modbundle.Bundle, s settings) ([]byte, error) {
	bundle, err := b.Pack()
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	encoded, err := json.Marshal(s)
	err = errors.Join(
		err,
		header{Kind: msgSettings}.write(&out, newMessage(encoded...)),
		header{Kind: kind}.write(&out, newMessage(bundle...)),
	)
	return out.Bytes(), err
}

func (h *Host) newWorker(m *modbundle.Manifest, kind messageKind) *Worker {
	w := &Worker{logger: h.cfg.Logger.With("module", m.Name), ready: make(chan struct{}), done: make(chan struct{})}
	w.broker = broker{manifest: m, opener: &h.opener, network: h.cfg.Network, checking: kind == msgCheck, warn: w.addWarning}
	for _, table := range m.Split() {
		w.broker.schemas = append(w.broker.schemas, table.Schema())
	}
	w.memory, w.oomKills = h.cfg.Memory, h.cfg.Memory().OOMKills
	w.events, w.health = h.cfg.Events, h.cfg.Health
	w.stderr.output = h.cfg.Output
	if h.cfg.Output == nil {
		w.stderr.output = func(line string) {
			w.logger.Info("worker output", "line", line)
			w.addLogLine(line)
		}
	}
	return w
}

// startProcess starts the process and connections of w.
func (h *Host) startProcess(w *Worker) error {
	conn, childConn, err := socketPair(unix.SOCK_STREAM)
	if err != nil {
		return fmt.Errorf("create worker socket: %w", err)
	}
	defer childConn.Close()
	control, childControl, err := socketPair(unix.SOCK_SEQPACKET)
	if err != nil {
		return errors.Join(fmt.Errorf("create control socket: %w", err), conn.Close())
	}
	defer childControl.Close()
	w.cmd, w.conn, w.control = h.cfg.Command(), conn, control
	w.cmd.ExtraFiles, w.cmd.Stdout, w.cmd.Stderr = []*os.File{childConn, childControl}, nil, &w.stderr
	// The rest of the environment may hold credentials.
	for _, name := range []string{"GODEBUG", "GOTRACEBACK", "GORACE"} {
		w.cmd.Env = append(w.cmd.Env, name+"="+os.Getenv(name))
	}
	if err := h.spawner.Start(w.cmd, h.cfg.Network, syscall.SIGKILL); err != nil {
		return errors.Join(fmt.Errorf("start worker: %w", err), conn.Close(), control.Close())
	}
	return nil
}

func socketPair(kind int) (parent *net.UnixConn, child *os.File, err error) {
	fds, err := unix.Socketpair(unix.AF_UNIX, kind|unix.SOCK_CLOEXEC, 0)
	if err != nil {
		return nil, nil, err
	}
	child = os.NewFile(uintptr(fds[1]), "host")
	if parent, err = fileConn(os.NewFile(uintptr(fds[0]), "module")); err != nil {
		return nil, nil, errors.Join(err, child.Close())
	}
	return parent, child, nil
}

// fileConn converts a Unix socket and closes f.
func fileConn(f *os.File) (*net.UnixConn, error) {
	defer f.Close()
	conn, err := net.FileConn(f)
	if err != nil {
		return nil, err
	}
	return conn.(*net.UnixConn), nil
}
