package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"

	"trivet/internal/auth/enroll"
	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/kube/kubelogin"
	"trivet/internal/rpc/dialer"
	"trivet/internal/rpc/serverpool"
)

// Defaults for [Options].
const (
	DefaultCallTimeout   = serverpool.DefaultCallTimeout   // 15 s
	DefaultOutageTimeout = serverpool.DefaultOutageTimeout // 2 s
	DefaultDialTimeout   = serverpool.DefaultDialTimeout   // 10 s
	DefaultPingAfter     = serverpool.DefaultPingAfter     // 1 s
	DefaultPingTimeout   = serverpool.DefaultPingTimeout   // 2 s
)

// A Dialer opens connections to host:port addresses.
type Dialer interface {
	// Dial connects to address. ctx does not affect the connection once Dial has returned.
	Dial(ctx context.Context, address string) (net.Conn, error)
}

// DialerFunc adapts a function to the [Dialer] interface.
type DialerFunc func(ctx context.Context, address string) (net.Conn, error)

// Dial calls f.
func (f DialerFunc) Dial(ctx context.Context, address string) (net.Conn, error) {
	return f(ctx, address)
}

// Options configures a [Pool]. Zero fields select the defaults.
type Options struct {
	// Consistency is the consistency level of reads.
	Consistency Consistency
	// CallTimeout bounds unary RPCs whose context has no deadline.
	CallTimeout time.Duration
	// OutageTimeout is how long after the start of an outage calls still wait
	// for a server. If negative, they fail once every server has been tried.
	OutageTimeout time.Duration
	// DialTimeout bounds one connection attempt, including the handshake.
	DialTimeout time.Duration
	// PingAfter is the interval between health checks.
	PingAfter time.Duration
	// PingTimeout bounds a health check, in addition to the network's delay.
	PingTimeout time.Duration
	// Dialer opens all connections to servers, relays and nodes. The default honors
	// HTTPS_PROXY, ALL_PROXY and NO_PROXY. On Kubernetes, the servers and their relays
	// are reached through the API server instead.
	Dialer Dialer
	// PrepareRoute, if set, announces that a node is about to be reached by this route. If
	// that takes a relay, the pool connects to it while it connects to the server.
	PrepareRoute Route
	// Log receives connection events. The default discards them.
	Log *slog.Logger
}

// A Pool connects to the servers of a cluster and fails over between them. It
// implements [grpc.ClientConnInterface], so it can be passed to any generated
// gRPC client. It is safe for concurrent use.
type Pool struct {
	servers    *serverpool.Pool
	opts       Options
	source     *pki.Source
	writer     *writer
	namespace  string           // of the context
	kubernetes kubelogin.Dialer // nil without Kubernetes
	spareRelay atomic.Pointer[spareRelay]

	ctx     context.Context // canceled by Close
	cancel  context.CancelFunc
	renewal sync.WaitGroup
}

// Dial connects to the cluster described by c. If no server is reachable, the
// error gives the cause for each. The pool renews the certificate of c in the
// background. The caller must close it.
func Dial(ctx context.Context, c Context, opts Options) (*Pool, error) {
	p, err := dial(ctx, c, opts)
	if err != nil || p.kubernetes == nil || !p.kubernetes.ReplaceRevoked(ctx) {
		return p, err
	}
	p.Close()
	return dial(ctx, c, opts)
}

func dial(ctx context.Context, c Context, opts Options) (*Pool, error) {
	if err := c.Validate(); err != nil {
		return nil, err
	}
	if opts.Dialer == nil {
		opts.Dialer = dialer.FromEnvironment(os.Getenv)
	}
	opts.Log = cmp.Or(opts.Log, slog.New(slog.DiscardHandler))
	opts.PingTimeout = cmp.Or(opts.PingTimeout, DefaultPingTimeout)
	p := &Pool{opts: opts, namespace: cmp.Or(c.Namespace, DefaultNamespace), writer: newWriter()}
	p.ctx, p.cancel = context.WithCancel(context.WithoutCancel(ctx))
	if err := p.start(ctx, c); err != nil {
		p.cancel()
		p.renewal.Wait()
		return nil, err
	}
	if opts.expectsRelay(c) {
		p.greetRelay()
	}
	if _, err := p.servers.Current(ctx); err != nil {
		p.Close()
		return nil, err
	}
	return p, nil
}

// start obtains the credentials for c and begins to dial its servers.
func (p *Pool) start(ctx context.Context, c Context) error {
	use := p.useCredentials
	if c.Kubernetes != nil {
		use = p.useKubernetes
	}
	cfg, err := use(ctx, c)
	if err != nil {
		return err
	}
	if err := p.source.Credentials().ValidAt(time.Now()); err != nil {
		return err
	}
	opts := p.opts
	cfg.Servers = slices.Clone(cfg.Servers)
	cfg.CallTimeout, cfg.OutageTimeout, cfg.DialTimeout = opts.CallTimeout, opts.OutageTimeout, opts.DialTimeout
	cfg.PingAfter, cfg.PingTimeout = opts.PingAfter, opts.PingTimeout
	cfg.Dialer, cfg.AddMetadata, cfg.Logger = opts.Dialer, p.addConsistency, opts.Log
	p.servers, err = serverpool.New(cfg)
	return err
}

// useCredentials loads the certificate of c and keeps it renewed. It returns the servers
// and credentials for the pool's configuration.
func (p *Pool) useCredentials(ctx context.Context, c Context) (cfg serverpool.Config, err error) {
	p.source, err = pki.OpenSource(c.Credentials)
	if err != nil {
		return cfg, fmt.Errorf("load credentials of context %q: %w", c.Name, err)
	}
	var learned *serverpool.AddressBook
	if !c.Pinned {
		learned = serverpool.OpenAddressBook(p.source.Dir())
	}
	// The certificate may have expired since the last use.
	if err := enroll.Refresh(ctx, p.source, p.opts.Dialer, c.Servers, learned); err != nil {
		return cfg, err
	}
	p.renewal.Go(func() {
		enroll.AutoRenew(p.ctx, p.source, enroll.RemoteSigner(p.source, p.opts.Dialer, c.Servers, learned), p.opts.Log)
	})
	return serverpool.Config{Servers: c.Servers, Learned: learned, Credentials: serverpool.MutualTLS(p.source)}, nil
}

// Address returns the host:port of the current or most recent server.
func (p *Pool) Address() string { return p.servers.Addresses()[0] }

// IsServing reports whether the pool has a server that can do its work. Without one, as when
// the cluster has no quorum, only [Stale] reads are likely to succeed.
func (p *Pool) IsServing() bool { return p.servers.IsServing() }

// Close closes all connections, which fails the RPCs in flight, and waits for
// the pool's goroutines.
func (p *Pool) Close() {
	p.cancel()
	p.servers.Close()
	p.renewal.Wait()
}

// Invoke makes a unary RPC. While the RPC fails with Unavailable, Invoke retries
// it on the other servers until ctx or Options.CallTimeout expires. Writes carry
// a request ID, so the manager applies a retried write only once.
func (p *Pool) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	if writes[method] {
		seq, end := p.writer.begin()
		defer end()
		ctx = metadata.AppendToOutgoingContext(ctx, RequestKey, p.writer.header(seq))
	}
	return p.servers.Invoke(ctx, method, args, reply, opts...)
}

// NewStream opens a stream on the current server. If that server fails, the
// stream ends with Unavailable; use [Pool.Do] or [Pool.RunStream] to reopen it.
func (p *Pool) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (grpc.ClientStream, error) {
	return p.servers.NewStream(ctx, desc, method, opts...)
}

// A StreamFunc opens a stream on conn, which leads to a single server, and
// serves it. Its context is canceled when it returns.
type StreamFunc func(ctx context.Context, conn grpc.ClientConnInterface) error

// Do runs a finite streaming operation, such as an upload, and restarts it on
// another server while it fails with Unavailable. It gives up when ctx is done
// or no server has been reachable for Options.OutageTimeout.
func (p *Pool) Do(ctx context.Context, fn StreamFunc) error {
	return p.servers.Do(ctx, func(ctx context.Context, conn *serverpool.Conn) error { return fn(ctx, conn) })
}

// RunStream runs a long-lived stream, such as a watch, through server failures
// and outages of any length. It calls fn again if its server fails, or if it
// returns Unavailable, Aborted or OutOfRange, with which a server asks a watcher
// to resume. Any other result, including nil, is returned. RunStream also returns
// if ctx is done, the pool is closed, or the servers reject the credentials.
//
// If onRetry is not nil, it receives the cause of each retry.
func (p *Pool) RunStream(ctx context.Context, fn StreamFunc, onRetry func(error)) error {
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	errFinished := errors.New("stream finished")
	p.servers.RunStreamNotify(ctx, "watch", func(ctx context.Context, conn *serverpool.Conn) error {
		err := fn(ctx, conn)
		if ctx.Err() == nil && !isResumable(err) {
			stop(cmp.Or(err, errFinished))
		}
		return err
	}, func(conn *serverpool.Conn, err error) {
		if conn == nil && !isResumable(err) && !p.isServersClock(err) {
			stop(err)
		} else if onRetry != nil {
			onRetry(err)
		}
	})
	switch err := context.Cause(ctx); {
	case err == nil:
		return serverpool.ErrClosed
	case errors.Is(err, errFinished):
		return nil
	default:
		return err
	}
}

// isServersClock reports whether a handshake has failed because of a wrong clock on the servers, which will pass.
func (p *Pool) isServersClock(err error) bool {
	reason := errs.Reason(err)
	return (reason == pki.ReasonNotYetValid || reason == pki.ReasonExpired) && p.source.Credentials().ValidAt(p.source.Now()) == nil
}

func isResumable(err error) bool {
	code := errs.Code(err)
	return code == codes.Unavailable || code == codes.Aborted || code == codes.OutOfRange
}
