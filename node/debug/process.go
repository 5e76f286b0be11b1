//go:build linux

package debug

import (
	"context"
	"log/slog"
	"net"
	"path/filepath"
	"sync"
	"time"

	"github.com/prometheus/client_golang/prometheus"

	"trivet/internal/actor"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/rpcroles"
	"trivet/internal/sys/sockutil"
	"trivet/internal/timing/retry"
	"trivet/node/debug/ftrace"
	"trivet/node/debug/image"
	"trivet/node/debug/logtree"
	"trivet/tunnel/streamrpc"
)

const (
	// AuditFile is the name of the audit log in the state directory.
	AuditFile = "debug-audit.jsonl"
	// listenRetryInterval is the delay between attempts to open the local listener.
	listenRetryInterval = 10 * time.Second
)

// A Process holds the configuration and dependencies of a node's debug process.
type Process struct {
	Settings Settings
	StateDir string
	// Containerd is the runtime that receives images, or nil if the node has none.
	Containerd *image.Loader
	// Threads and WorkloadsOnly are as in [Config].
	Threads       func(TraceScope) (ftrace.Threads, error)
	WorkloadsOnly bool

	// Logs is the tree that GetLogs serves.
	Logs *logtree.Tree
	// MachineLogs are added to Logs.
	MachineLogs []*MachineLog
	// Siblings names the node's other processes, which call [ForwardLogs].
	Siblings []string

	Actors   actor.Parent
	Logger   *slog.Logger
	Registry prometheus.Registerer
}

// Run serves the debug service until ctx is done: over carriers on relayed,
// and in plaintext on the loopback address in p.Settings, if any.
func (p *Process) Run(ctx context.Context, relayed net.Listener, certs *pki.Source) error {
	auditLog := NewCallLog(filepath.Join(p.StateDir, AuditFile), DefaultCallLogBytes, p.Logger)
	defer auditLog.Close()
	var wg sync.WaitGroup
	defer wg.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()

	metrics := NewMetrics(p.Registry, p.Logs)
	for _, name := range p.Siblings {
		wg.Go(func() {
			if err := logtree.ReceiveNodeLog(ctx, logPipe(p.StateDir, name), logDN(name), p.Logs, metrics.countPipeDrops); err != nil {
				p.Logger.Error("failed to collect process logs", "source", name, "err", err)
			}
		})
	}
	if dir := p.Settings.ContainerLogs; dir != "" {
		wg.Go(func() { Follow(ctx, "containers", logtree.NewPodSource(dir).Run, p.Logs, p.Logger) })
	}
	for _, l := range p.MachineLogs {
		wg.Go(func() { Follow(ctx, l.dn, l.Run, p.Logs, p.Logger) })
	}

	cfg := Config{
		Logs: p.Logs, Tracer: newKernelTracer(p.Logger), Audit: auditLog, Logger: p.Logger, Metrics: metrics,
		Actors: p.Actors, AllowOperators: p.Settings.AllowOperators, MachineLogs: p.MachineLogs,
		Threads: p.Threads, WorkloadsOnly: p.WorkloadsOnly,
	}
	if p.Containerd != nil {
		cfg.Images = p.Containerd
	}
	if k := p.Settings.Kubeconfig; k.CAKey != "" {
		cfg.Kubeconfig = NewKubeconfigIssuer(k, time.Now)
	}
	service, err := New(cfg)
	if err != nil {
		return err
	}
	if p.Settings.Listen != "" {
		wg.Go(func() { p.serveLocal(ctx, service) })
	}
	return service.Serve(ctx, streamrpc.NewListener(relayed, certs, rpcroles.Debuggers, p.Logger))
}

// serveLocal serves the loopback listener until ctx is done. A failure is retried
// rather than returned, because relayed callers do not need this listener.
func (p *Process) serveLocal(ctx context.Context, service *Service) {
	for {
		ln, err := sockutil.Listen(p.Settings.Listen)
		if err == nil {
			p.Logger.Warn("debug service is open to every user of this machine", "address", ln.Addr().String())
			err = service.ServeLocal(ctx, ln)
		}
		if ctx.Err() != nil {
			return
		}
		p.Logger.Error("local debug listener failed; retrying", "address", p.Settings.Listen, "err", err)
		if retry.Sleep(ctx, listenRetryInterval) != nil {
			return
		}
	}
}

// CaptureLogs returns a logger that also appends its records to tree, under the
// name of the calling process.
func CaptureLogs(logger *slog.Logger, level slog.Leveler, tree *logtree.Tree, process string) *slog.Logger {
	dn := logDN(process)
	return slog.New(logtree.NodeHandler(logger.Handler(), level, func(r logtree.NodeRecord) { tree.Append(r.Entry(dn)) }))
}

// ForwardLogs returns a logger that also sends its records to the debug process,
// and a function that stops forwarding. Crash output is forwarded too. If the
// pipe cannot be opened, ForwardLogs logs a warning and returns logger unchanged.
func ForwardLogs(logger *slog.Logger, level slog.Leveler, stateDir, process string) (*slog.Logger, func()) {
	w, err := logtree.OpenNodeLog(logPipe(stateDir, process))
	if err == nil {
		if err = w.CatchCrash(); err != nil {
			_ = w.Close()
		}
	}
	if err != nil {
		logger.Warn("cannot forward logs to the debug process", "err", err)
		return logger, func() {}
	}
	write, stop := w.StartQueue()
	return slog.New(logtree.NodeHandler(logger.Handler(), level, write)), stop
}

// logPipe returns the path of the FIFO that carries a process's logs.
func logPipe(stateDir, process string) string { return filepath.Join(stateDir, process+".log") }

// logDN returns the DN of a process in the log tree.
func logDN(process string) string { return logtree.JoinDN("root", process) }
