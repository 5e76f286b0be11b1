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
	"syscall"
	"time"

	"golang.org/x/sys/unix"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/internal/module/modpolicy"
	"trivet/internal/sys/netns"
	"trivet/internal/sys/spawn"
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
	// Memory, if set, describes the cgroup that the Host shares with its workers.
	Memory func() Memory
	// Network is the namespace whose interfaces and sockets modules see. The default is
	// that of this process. It must outlive the Host.
	Network *netns.Handle
	// LocalPID is as in [symbols.Opener].
	LocalPID func(uint32) (int, bool)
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

// A Host starts worker processes. It is safe for concurrent use.
type Host struct {
	cfg      Config
	spawner  *spawn.Spawner
	opener   symbols.Opener
	starting chan struct{} // semaphore
}

// New returns a Host. The caller must close it after all its workers have exited.
func New(cfg Config) *Host {
	if cfg.Memory == nil {
		cfg.Memory = func() Memory { return Memory{} }
	}
	return &Host{
		cfg: cfg, spawner: spawn.New(), opener: symbols.Opener{LocalPID: cfg.LocalPID},
		starting: make(chan struct{}, maxStarting),
	}
}

// Close releases the Host and kills any remaining workers.
func (h *Host) Close() { h.spawner.Close() }

// Check runs a pre-flight check: it loads the module's programs, verifies their
// attach targets and starts the guest, without attaching the programs.
func (h *Host) Check(ctx context.Context, b *modbundle.Bundle) error {
	_, err := h.Verify(ctx, b)
	return err
}

// Verify is like Check, but also returns the module's warnings.
func (h *Host) Verify(ctx context.Context, b *modbundle.Bundle) (warnings []string, err error) {
	w, err := h.startModule(ctx, b, msgCheck, nil)
	if err != nil {
		return nil, err
	}
	return w.Warnings(), nil
}

// Start runs a module in a new worker. It needs a sink for each table, in the order of
// [modbundle.Manifest.Split]. The sinks receive validated blocks, one call at a time, and
// must not retain their data. ctx applies only to startup. If Start fails, the worker has
// exited.
func (h *Host) Start(ctx context.Context, b *modbundle.Bundle, sinks ...func(rowset.Block)) (*Worker, error) {
	if h.cfg.Events != nil {
		return h.startModule(ctx, b, msgRecord, sinks)
	}
	return h.startModule(ctx, b, msgRun, sinks)
}

// startModule starts a worker and waits until it is ready or has exited.
func (h *Host) startModule(ctx context.Context, b *modbundle.Bundle, kind messageKind, sinks []func(rowset.Block)) (*Worker, error) {
	if err := h.cfg.Limits.Admit(b.Manifest); err != nil {
		return nil, err
	}
	select {
	case h.starting <- struct{}{}:
		defer func() { <-h.starting }()
	case <-ctx.Done():
		return nil, context.Cause(ctx)
	}
	request, err := encodeRequest(kind, b, h.cfg.Limits)
	if err != nil {
		return nil, err
	}
	w := h.newWorker(b.Manifest, kind, sinks)
	if err := h.startProcess(w); err != nil {
		return nil, err
	}
	timedOut := errs.Errorf(codes.DeadlineExceeded, "module did not start within %s", startTimeout)
	ctx, cancel := context.WithTimeoutCause(ctx, startTimeout, timedOut)
	defer cancel()
	defer context.AfterFunc(ctx, func() { w.kill(context.Cause(ctx)) })()
	go func() {
		defer close(w.done)
		w.serve(ctx, request)
	}()
	select {
	case <-w.ready:
	case <-w.done:
		if err := w.Err(); err != nil && !w.started {
			return nil, err
		}
	}
	return w, nil
}

func encodeRequest(kind messageKind, b *modbundle.Bundle, limits modpolicy.Limits) ([]byte, error) {
	bundle, err := b.Pack()
	if err != nil {
		return nil, err
	}
	var out bytes.Buffer
	encoded, err := json.Marshal(limits)
	err = errors.Join(
		err,
		header{Kind: msgLimits}.write(&out, newMessage(encoded...)),
		header{Kind: kind}.write(&out, newMessage(bundle...)),
	)
	return out.Bytes(), err
}

func (h *Host) newWorker(m *modbundle.Manifest, kind messageKind, sinks []func(rowset.Block)) *Worker {
	w := &Worker{sinks: sinks, logger: h.cfg.Logger.With("module", m.Name), ready: make(chan struct{}), done: make(chan struct{})}
	w.broker = broker{manifest: m, opener: &h.opener, network: h.cfg.Network, checking: kind == msgCheck, warn: w.addWarning}
	for _, table := range m.Split() {
		w.broker.schemas = append(w.broker.schemas, table.Schema())
	}
	w.memory, w.oomKills = h.cfg.Memory, h.cfg.Memory().OOMKills
	w.events = h.cfg.Events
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
