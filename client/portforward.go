package client

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/tunnel"
	"trivet/tunnel/carrier"
)

// podWaitTimeout is how long [PortForward.Proxy] holds a connection while no pod is reachable.
const podWaitTimeout = 15 * time.Second

// PortForwardOptions configures a [PortForward].
type PortForwardOptions struct {
	// Workload is required, in the syntax of [InterceptSpec].
	// Namespace defaults to that of the pool's context.
	Namespace, Workload string
	// Ports lists the TCP ports that may be dialed, as numbers or names. For a
	// Service, they are the ports of the Service.
	Ports []string
	// Path selects how nodes are reached. The default is PathAuto.
	Path Path
	// OnStatus, if not nil, receives each port's initial status and every change.
	// Calls are serialized and must not block.
	OnStatus func(PortStatus)
}

// PortStatus reports whether a forwarded port works.
type PortStatus struct {
	// Port is an element of PortForwardOptions.Ports.
	Port string
	// Pod and Node receive new connections. They are empty if no pod is reachable.
	Pod, Node string
	// Err is nil if the pod is reachable and listens on the port.
	Err error
}

// A PortForward connects to ports of a workload from inside one of its pods, and
// switches pods when that one is replaced or fails. Connections survive the loss of a
// server. It is safe for concurrent use.
type PortForward struct {
	pool *Pool
	opts PortForwardOptions
	ctx  context.Context
	stop context.CancelCauseFunc
	wg   sync.WaitGroup
	// podsChanged wakes the podSelector.
	podsChanged chan struct{}

	mu      sync.Mutex
	pods    []*carrierv1.GrantedPod // guarded by mu
	problem *carrierv1.Problem      // guarded by mu; why there are no pods
	route   *podRoute               // guarded by mu
}

// A podRoute is the immutable destination of new connections.
type podRoute struct {
	// pod and carrier are nil if no pod is reachable, and err is the cause.
	pod     *carrierv1.GrantedPod
	carrier *nodeCarrier
	err     error
	// ctx is canceled when the route is replaced or the PortForward ends.
	ctx    context.Context
	cancel context.CancelFunc
}

// PortForward returns a PortForward once it has reached a pod, which need not be
// listening yet. ctx bounds only that wait. The manager checks its policies and records
// the access in its audit log. The caller must close the result before the pool.
func (p *Pool) PortForward(ctx context.Context, opts PortForwardOptions) (*PortForward, error) {
	opts.Namespace = cmp.Or(opts.Namespace, p.namespace)
	if opts.Path = cmp.Or(opts.Path, PathAuto); !slices.Contains(Paths(), opts.Path) {
		return nil, errs.New(codes.InvalidArgument, "INVALID_ARGUMENT", "invalid path %q: must be one of %v", opts.Path, Paths())
	}
	opts.Ports = slices.Clone(opts.Ports)
	f := &PortForward{pool: p, opts: opts, podsChanged: make(chan struct{}, 1)}
	f.ctx, f.stop = context.WithCancelCause(context.WithoutCancel(ctx))
	f.setRoute(podRoute{err: errs.New(codes.Unavailable, ReasonNoAnswer, "timed out connecting to workload %s/%s", opts.Namespace, opts.Workload)})
	f.wg.Go(func() { f.stop(p.RunStream(f.ctx, f.watchPods, nil)) })
	f.wg.Go(newPodSelector(f).run)
	if _, err := f.waitForRoute(ctx); err != nil {
		f.Close()
		return nil, err
	}
	return f, nil
}

// Close resets all open connections and waits for the background work to finish.
func (f *PortForward) Close() {
	f.stop(net.ErrClosed)
	f.wg.Wait()
}

// Done returns a channel that is closed by Close, or when access is revoked.
func (f *PortForward) Done() <-chan struct{} { return f.ctx.Done() }

// Err returns why Done is closed, or nil if it is not.
func (f *PortForward) Err() error { return context.Cause(f.ctx) }

// Dial opens a connection to one of the configured ports, waiting while no pod is
// reachable. It does not wait for the node's response: if the pod refuses the
// connection, Read and Write return that error. The result has a CloseWrite method.
func (f *PortForward) Dial(ctx context.Context, port string) (net.Conn, error) {
	st, err := f.openStream(ctx, port)
	if err != nil {
		return nil, err
	}
	return st, nil
}

// Proxy connects conn to port and copies data, half closes and resets until both
// directions have ended or ctx is done. It closes conn. A reset by either application
// is not an error.
func (f *PortForward) Proxy(ctx context.Context, conn net.Conn, port string) error {
	openCtx, cancel := context.WithTimeout(ctx, podWaitTimeout)
	st, err := f.openStream(openCtx, port)
	cancel()
	if err != nil {
		tunnel.Reset(conn)
		return err
	}
	if err := carrier.Splice(ctx, st, conn); errs.Reason(err) != tunnel.ReasonDisconnected {
		return err
	}
	return nil
}

func (f *PortForward) openStream(ctx context.Context, port string) (*carrier.Stream, error) {
	if !slices.Contains(f.opts.Ports, port) {
		return nil, errs.New(codes.InvalidArgument, "INVALID_ARGUMENT", "port %q is not one of the forwarded ports %v", port, f.opts.Ports)
	}
	for {
		r, err := f.waitForRoute(ctx)
		if err != nil {
			return nil, err
		}
		openCtx, cancel := context.WithCancel(ctx)
		stop := context.AfterFunc(r.ctx, cancel)
		st, err := r.carrier.Open(openCtx, podPortRequest(r.pod, port, false))
		stop()
		cancel()
		if err == nil || r.ctx.Err() == nil {
			return st, err
		}
	}
}

func podPortRequest(pod *carrierv1.GrantedPod, port string, dryRun bool) *carrierv1.Open {
	return &carrierv1.Open{Target: &carrierv1.Open_PodPort{PodPort: &carrierv1.PodPort{Grant: pod.GetGrant(), Port: cmp.Or(pod.GetPorts()[port], port), DryRun: dryRun}}}
}

// waitForRoute returns a route that leads to a pod.
func (f *PortForward) waitForRoute(ctx context.Context) (*podRoute, error) {
	for f.Err() == nil {
		f.mu.Lock()
		r := f.route
		f.mu.Unlock()
		if r.pod != nil {
			return r, nil
		}
		select {
		case <-r.ctx.Done():
		case <-ctx.Done():
			return nil, fmt.Errorf("%w (%w)", r.err, ctx.Err())
		}
	}
	return nil, f.Err()
}

func (f *PortForward) setRoute(r podRoute) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.route != nil {
		f.route.cancel()
	}
	r.ctx, r.cancel = context.WithCancel(f.ctx)
	f.route = &r
}

func (f *PortForward) workload() *carrierv1.Workload {
	return &carrierv1.Workload{Namespace: f.opts.Namespace, Name: f.opts.Workload}
}

// watchPods receives pods and their grants from one server.
func (f *PortForward) watchPods(ctx context.Context, conn grpc.ClientConnInterface) error {
	stream, err := carriersvc.NewCarriersClient(conn).WatchPodGrants(ctx, &carrierv1.WatchPodGrantsRequest{Workload: f.workload(), Ports: f.opts.Ports})
	if err != nil {
		return err
	}
	for {
		resp, err := stream.Recv()
		if err != nil {
			return err
		}
		f.mu.Lock()
		f.pods, f.problem = resp.GetPods(), resp.GetProblem()
		f.mu.Unlock()
		select {
		case f.podsChanged <- struct{}{}:
		default:
		}
	}
}
