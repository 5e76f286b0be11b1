package client

import (
	"cmp"
	"context"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/proto/trivet/carrier/v1/carriersvc"
	"trivet/tunnel/carrier"
)

// A Verb is a use of a pod that policies and RBAC rules grant.
type Verb string

// The verbs of a [Pod].
const (
	VerbConnect Verb = carrier.VerbConnect // dial and resolve names
	VerbEnv     Verb = carrier.VerbEnv     // read the environment
	VerbFiles   Verb = carrier.VerbFiles   // read volumes
)

// PodOptions configures a [Pod].
type PodOptions struct {
	// Workload is required, in the syntax of [InterceptSpec].
	// Namespace defaults to that of the pool's context.
	Namespace, Workload string
	// Verbs lists the intended uses. The user must hold at least one.
	Verbs []Verb
	// Required, if set, is one of Verbs without which the Pod ends. The others may come and go.
	Required Verb
	// Ports, in place of Verbs, lists the TCP ports for [Pod.DialPort], as numbers or names.
	// For a Service, they are the ports of the Service. The pod need not be listening yet.
	Ports []string
	// Route selects how nodes are reached. The default is RouteAuto.
	Route Route
	// OnStatus, if not nil, receives the initial status and every change, for each of
	// Ports or else with an empty Port. Calls are serialized and must not block.
	OnStatus func(PortStatus)
}

// A Pod acts inside one pod of a workload, without intercepting it, and moves to another
// when that one is replaced or fails. Its connections survive the loss of a server. It
// is safe for concurrent use.
type Pod struct {
	pool *Pool
	opts PodOptions
	// verbs has opts.Verbs.
	verbs []string
	ctx   context.Context
	stop  context.CancelCauseFunc
	wg    sync.WaitGroup
	// podsChanged wakes the podSelector.
	podsChanged chan struct{}
	// streamFailed is set if the node has refused a stream since the podSelector's last probe.
	streamFailed atomic.Bool
	// firstTickets came with the first grants. The first carrier takes them.
	firstTickets atomic.Pointer[carrierv1.GetRelayTicketsResponse]
	// dialed is set by the first connection. Until then, no data needs to be flushed.
	dialed atomic.Bool

	mu     sync.Mutex
	grants *carrierv1.WatchPodGrantsResponse // guarded by mu
	route  *podRoute                         // guarded by mu

	builtMu sync.Mutex
	built   map[string]declaredVolumes // guarded by builtMu; by container
}

// A podRoute is the immutable destination of new connections.
type podRoute struct {
	// pod and carrier are nil if no pod is reachable, and err is the cause.
	pod     *carrierv1.GrantedPod
	carrier *nodeCarrier
	err     error
	// ctx is canceled when the route is replaced or the Pod ends.
	ctx    context.Context
	cancel context.CancelFunc
}

// OpenPod returns a Pod once it has reached one. ctx bounds only that wait. The manager
// authorizes and audits each use. The caller must close the result before the pool.
func (p *Pool) OpenPod(ctx context.Context, opts PodOptions) (*Pod, error) {
	if (len(opts.Verbs) == 0) == (len(opts.Ports) == 0) {
		return nil, errs.Errorf(codes.InvalidArgument, "specify either verbs or ports")
	}
	var verbs []string
	for _, verb := range opts.Verbs {
		verbs = append(verbs, string(verb))
	}
	opts.Namespace = cmp.Or(opts.Namespace, p.namespace)
	opts.Route = cmp.Or(opts.Route, RouteAuto)
	if !slices.Contains(validRoutes, opts.Route) {
		return nil, errs.Errorf(codes.InvalidArgument, "invalid route %q: must be one of %v", opts.Route, validRoutes)
	}
	opts.Ports = slices.Clone(opts.Ports)
	pod := &Pod{pool: p, verbs: verbs, opts: opts, podsChanged: make(chan struct{}, 1), built: map[string]declaredVolumes{}}
	pod.ctx, pod.stop = context.WithCancelCause(context.WithoutCancel(ctx))
	pod.setRoute(podRoute{err: errs.Errorf(codes.Unavailable, "timed out connecting to workload %s/%s", opts.Namespace, opts.Workload)})
	pod.wg.Go(func() { pod.stop(p.RunStream(pod.ctx, pod.watchPods, nil)) })
	pod.wg.Go(newPodSelector(pod).run)
	if _, err := pod.waitForRoute(ctx); err != nil {
		pod.Close()
		return nil, err
	}
	return pod, nil
}

// Close resets all open connections and waits for the background work to finish.
func (p *Pod) Close() {
	p.stop(net.ErrClosed)
	p.wg.Wait()
}

// Done returns a channel that is closed by Close, or when access is revoked.
func (p *Pod) Done() <-chan struct{} { return p.ctx.Done() }

// Err returns why Done is closed, or nil if it is not.
func (p *Pod) Err() error { return context.Cause(p.ctx) }

// Name returns the name of the current pod, or "" while none is reachable.
func (p *Pod) Name() string { return p.currentRoute().pod.GetName() }

// AwaitUID returns the UID of the current pod. While none is reachable, it returns last if that
// pod is not known to be gone, and otherwise waits for one.
func (p *Pod) AwaitUID(ctx context.Context, last string) (string, error) {
	for p.Err() == nil {
		p.mu.Lock()
		r, pods := p.route, p.grants.GetPods()
		p.mu.Unlock()
		uid := cmp.Or(r.pod.GetUid(), last)
		if slices.ContainsFunc(pods, func(pod *carrierv1.GrantedPod) bool { return pod.GetUid() == uid }) {
			return uid, nil
		}
		select {
		case <-r.ctx.Done():
		case <-ctx.Done():
			return "", cmp.Or(r.err, ctx.Err())
		}
	}
	return "", p.Err()
}

// Addresses returns the IP addresses of the current pod, or nil while none is reachable.
func (p *Pod) Addresses() []netip.Addr {
	return parseValid(p.currentRoute().pod.GetIps(), netip.ParseAddr)
}

// Check returns the manager's denial of verb, or nil if the user holds it.
func (p *Pod) Check(verb Verb) error {
	if !slices.Contains(p.verbs, string(verb)) {
		return errs.Errorf(codes.InvalidArgument, "verb %q is not in PodOptions.Verbs", verb)
	}
	if problem := p.currentGrants().GetDenied()[string(verb)]; problem != nil {
		return problemError(problem)
	}
	return nil
}

func (p *Pod) currentRoute() *podRoute {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.route
}

func (p *Pod) currentGrants() *carrierv1.WatchPodGrantsResponse {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.grants
}

// openStream returns a stream for the action of req once the node has accepted it.
func (p *Pod) openStream(ctx context.Context, req *carrierv1.PodStream) (*carrier.Stream, error) {
	if err := p.Check(Verb(carrier.VerbOf(req))); err != nil {
		return nil, err
	}
	st, err := p.open(ctx, func(pod *carrierv1.GrantedPod) *carrierv1.Open { return podStreamRequest(pod, req) })
	if err != nil {
		return nil, err
	}
	if err := st.WaitAccepted(ctx); err != nil {
		p.streamFailed.Store(true)
		st.Reset(nil)
		return nil, err
	}
	return st, nil
}

func podStreamRequest(pod *carrierv1.GrantedPod, req *carrierv1.PodStream) *carrierv1.Open {
	return &carrierv1.Open{Target: &carrierv1.Open_Pod{Pod: &carrierv1.PodStream{Grant: pod.GetGrant(), Action: req.GetAction()}}}
}

// open opens a stream to the current pod, waiting while there is none.
func (p *Pod) open(ctx context.Context, request func(*carrierv1.GrantedPod) *carrierv1.Open) (*carrier.Stream, error) {
	for {
		r, err := p.waitForRoute(ctx)
		if err != nil {
			return nil, err
		}
		req := request(r.pod)
		if req.GetPodPort() != nil || req.GetPod().GetDial() != nil {
			p.dialed.Store(true)
		}
		openCtx, cancel := context.WithCancel(ctx)
		stop := context.AfterFunc(r.ctx, cancel)
		st, err := r.carrier.Open(openCtx, req)
		stop()
		cancel()
		// Try again only if the route was replaced during the attempt.
		if err == nil || r.ctx.Err() == nil {
			return st, err
		}
	}
}

// waitForRoute returns a route that leads to a pod.
func (p *Pod) waitForRoute(ctx context.Context) (*podRoute, error) {
	for p.Err() == nil {
		r := p.currentRoute()
		if r.pod != nil {
			return r, nil
		}
		select {
		case <-r.ctx.Done():
		case <-ctx.Done():
			return nil, fmt.Errorf("%w (%w)", r.err, ctx.Err())
		}
	}
	return nil, p.Err()
}

func (p *Pod) setRoute(r podRoute) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.route != nil {
		p.route.cancel()
	}
	r.ctx, r.cancel = context.WithCancel(p.ctx)
	p.route = &r
}

func (p *Pod) workload() *carrierv1.Workload {
	return &carrierv1.Workload{Namespace: p.opts.Namespace, Name: p.opts.Workload}
}

// watchPods receives pods and their grants from one server.
func (p *Pod) watchPods(ctx context.Context, conn grpc.ClientConnInterface) error {
	request := &carrierv1.WatchPodGrantsRequest{Workload: p.workload(), Ports: p.opts.Ports, Verbs: p.verbs}
	stream, err := carriersvc.NewCarriersClient(conn).WatchPodGrants(ctx, request)
	if err != nil {
		return err
	}
	for resuming := p.currentGrants() != nil; ; resuming = false {
		resp, err := stream.Recv()
		if resuming {
			err = deferDenial(err)
		}
		if err != nil {
			return err
		}
		// The manager ends the stream only when all verbs are lost. It reports the loss of
		// one with the next renewal of the grants.
		if denial := resp.GetDenied()[string(p.opts.Required)]; denial != nil {
			return problemError(denial)
		}
		p.mu.Lock()
		if p.grants == nil {
			p.firstTickets.Store(resp.GetTickets())
		}
		p.grants = resp
		p.mu.Unlock()
		signal(p.podsChanged)
	}
}
