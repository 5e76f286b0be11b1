package client

import (
	"cmp"
	"context"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/tick"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
)

const (
	// podProbeInterval is the delay between checks of the selected pod.
	podProbeInterval = time.Second
	// idleProbeInterval replaces it while nothing suggests a failure.
	idleProbeInterval = 10 * time.Second
	// podProbeTimeout leaves time for a carrier to move to another relay.
	podProbeTimeout = 5 * time.Second
	// maxAlternatives is the number of other pods to try in each round.
	maxAlternatives = 2
	// outageGrace is how long a Pod with verbs may have no route before that is reported. It
	// covers the renewal of tickets when this machine wakes up.
	outageGrace = 3 * time.Second
	// flushTimeout limits the wait for the last bytes of finished connections.
	flushTimeout = 2 * time.Second
)

// A podSelector keeps a Pod routed to a working pod, and owns its carriers. It
// is used by one goroutine.
type podSelector struct {
	owner    *Pod
	budget   flow.Budget
	carriers map[string]*nodeCarrier // by node name
	reported map[string]PortStatus   // by port
	// selected is the UID of the last pod that was reached, or "" before the first.
	selected string
	// failingSince is zero while a pod is reachable.
	failingSince time.Time
	// next rotates through the alternatives.
	next int
}

// A probeResult describes a pod. Its route has an error if the pod is unusable.
type probeResult struct {
	podRoute
	// portErrs has an entry for each port of a usable pod, which is nil if it listens.
	portErrs []error
}

func (r probeResult) listening() bool { return slices.Contains(r.portErrs, nil) }

func newPodSelector(p *Pod) *podSelector {
	return &podSelector{
		owner:    p,
		budget:   flow.Budget{Bytes: windowMemory},
		carriers: map[string]*nodeCarrier{},
		reported: map[string]PortStatus{},
	}
}

// isBadRequest reports whether err blames the request, such as the workload or the port that it names.
func isBadRequest(err error) bool {
	reason := errs.Reason(err)
	return reason == ReasonWorkloadNotFound || reason == ReasonPodNotServed || reason == ReasonPortNotForwardable ||
		errs.Code(err) == codes.InvalidArgument
}

// run updates the route until the Pod ends.
func (s *podSelector) run() {
	p := s.owner
	defer s.closeCarriers(func(string) bool { return true })
	select {
	case <-p.podsChanged:
	case <-p.Done():
	}
	for p.Err() == nil {
		p.streamFailed.Store(false)
		r := s.selectPod()
		// Errors in the request are final only at the start. Later, a rollout may fix them.
		if s.selected == "" && isBadRequest(r.err) {
			p.stop(r.err)
		}
		if p.Err() != nil {
			return
		}
		s.selected = cmp.Or(r.pod.GetUid(), s.selected)
		p.setRoute(r.podRoute)
		s.report(r)
		if r.listening() {
			s.closeCarriers(func(node string) bool { return node != r.pod.GetNode() && s.carriers[node].Stats().Streams == 0 })
		}
		s.awaitNextProbe(r)
	}
}

// awaitNextProbe returns when last may be out of date, or the Pod has ended.
func (s *podSelector) awaitNextProbe(last probeResult) {
	p, routine := s.owner, tick.After(idleProbeInterval)
	for {
		select {
		case <-tick.After(podProbeInterval):
		case <-routine:
			return
		case <-p.podsChanged:
			return
		case <-p.Done():
			return
		}
		// Only a probe shows whether a port listens.
		if len(p.verbs) == 0 || last.err != nil || p.streamFailed.Load() {
			return
		}
		if connected, _ := last.carrier.Ready(); !connected {
			return
		}
	}
}

// selectPod returns the first candidate that listens on any of the ports, or else the
// first that is reachable.
func (s *podSelector) selectPod() probeResult {
	candidates, err := s.listCandidates()
	best := probeResult{podRoute: podRoute{err: err}}
	for _, pod := range candidates {
		r := s.probePod(pod)
		if r.listening() {
			return r
		}
		if best.pod == nil {
			best = r
		}
	}
	return best
}

// listCandidates returns the selected pod, if it still exists, and some alternatives.
func (s *podSelector) listCandidates() ([]*carrierv1.GrantedPod, error) {
	grants := s.owner.currentGrants()
	if len(grants.GetPods()) == 0 {
		return nil, problemError(grants.GetProblem())
	}
	var list, others []*carrierv1.GrantedPod
	for _, pod := range grants.GetPods() {
		if pod.GetUid() == s.selected {
			list = append(list, pod)
		} else {
			others = append(others, pod)
		}
	}
	for range min(len(others), maxAlternatives) {
		list = append(list, others[s.next%len(others)])
		s.next++
	}
	return list, nil
}

// probePod asks the pod's node about every port. The application sees no connection.
func (s *podSelector) probePod(pod *carrierv1.GrantedPod) probeResult {
	ctx, cancel := context.WithTimeout(s.owner.ctx, podProbeTimeout)
	defer cancel()
	c, err := s.connect(ctx, pod.GetNode())
	if err != nil {
		return probeResult{podRoute: podRoute{err: err}}
	}
	ports := s.ports()
	portErrs := make([]error, len(ports))
	var wg sync.WaitGroup
	for i, port := range ports {
		wg.Go(func() { portErrs[i] = probePort(ctx, c, pod, port) })
	}
	wg.Wait()
	for _, err := range portErrs {
		if err != nil && errs.Reason(err) != ReasonPortUnreachable {
			return probeResult{podRoute: podRoute{err: err}}
		}
	}
	return probeResult{podRoute{pod: pod, carrier: c}, portErrs}
}

// ports returns the ports to probe. The empty port stands for the pod itself.
func (s *podSelector) ports() []string {
	if len(s.owner.verbs) > 0 {
		return []string{""}
	}
	return s.owner.opts.Ports
}

func probePort(ctx context.Context, c *nodeCarrier, pod *carrierv1.GrantedPod, port string) error {
	req := podPortRequest(pod, port, true)
	if port == "" {
		req = podStreamRequest(pod, nil)
	}
	st, err := c.Open(ctx, req)
	if err == nil {
		defer st.Close()
		err = st.WaitAccepted(ctx)
	}
	if err != nil && ctx.Err() != nil {
		return errs.New(codes.Unavailable, carrier.ReasonNoCarrier, "cannot reach node %s: %w", pod.GetNode(), cmp.Or(c.Err(), ctx.Err())).
			WithHint("run `trivet admin node list` to check that the node is connected")
	}
	return err
}

// report calls OnStatus for the ports whose status has changed.
func (s *podSelector) report(r probeResult) {
	opts := &s.owner.opts
	if r.err == nil {
		s.failingSince = time.Time{}
	} else {
		s.failingSince = cmp.Or(s.failingSince, time.Now())
	}
	if len(opts.Verbs) > 0 && time.Since(s.failingSince) < outageGrace {
		return
	}
	for i, port := range s.ports() {
		status := PortStatus{Port: port, Pod: r.pod.GetName(), Node: r.pod.GetNode(), Err: r.err}
		if r.err == nil {
			status.Err = r.portErrs[i]
		}
		last := s.reported[port]
		s.reported[port] = status
		changed := status.Pod != last.Pod || status.Node != last.Node || errs.Reason(status.Err) != errs.Reason(last.Err)
		if opts.OnStatus != nil && changed {
			opts.OnStatus(status)
		}
	}
}

// connect returns the carrier to node, starting it if necessary.
func (s *podSelector) connect(ctx context.Context, node string) (*nodeCarrier, error) {
	if c := s.carriers[node]; c != nil {
		return c, nil
	}
	p := s.owner
	r := p.pool.newRouter(routerConfig{path: p.opts.Route, request: &carrierv1.GetRelayTicketsRequest{
		Service: carrierv1.Service_SERVICE_TUNNEL, Workload: p.workload(), Nodes: []string{node},
	}})
	resp := p.firstTickets.Swap(nil)
	if peers := resp.GetNodes(); len(peers) == 1 && peers[0].GetNode() == node {
		r.adopt(resp)
	} else {
		var err error
		if resp, err = r.fetch(ctx); err != nil {
			r.close()
			return nil, err
		}
	}
	s.carriers[node] = r.connect(resp.GetNodes()[0], carrier.ClientConfig{Config: carrier.Config{Budget: &s.budget}})
	return s.carriers[node], nil
}

// closeCarriers closes the carriers to the matching nodes in the background.
func (s *podSelector) closeCarriers(match func(node string) bool) {
	for node, c := range s.carriers {
		if !match(node) {
			continue
		}
		delete(s.carriers, node)
		s.owner.wg.Go(func() {
			ctx, cancel := context.WithTimeout(context.Background(), flushTimeout)
			defer cancel()
			if s.owner.dialed.Load() {
				_ = c.Flush(ctx) // on failure, the pod sees a reset
			}
			c.Close()
			c.route.router.close()
		})
	}
}
