package client

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/timing/tick"
	nodev1 "trivet/proto/trivet/node/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
)

const (
	// connectGrace, plus connectTrips round trips, is how long a node may be without a
	// carrier, or a pod pending, before the user is warned. The node holds connections
	// for about as long.
	connectGrace = 3 * time.Second
	connectTrips = 8
	// readinessInterval is the resolution of connectGrace and of leases, and outageInterval
	// that while a node has no carrier.
	readinessInterval, outageInterval = time.Second, 250 * time.Millisecond
)

const waitingForQuorum = "its lease has ended without a quorum of the servers; the application gets its requests until they are back"

var errStillConnecting = errors.New("no response yet")

// nodeStatus summarizes the carriers of a session.
type nodeStatus struct {
	grace time.Duration
	ready int
	// outages holds the nodes without a carrier by name, and err describes one of them.
	outages map[string]outage
	err     *errs.Error
	// connecting is non-nil while a node is within the grace, and is closed when that
	// node's state changes.
	connecting <-chan struct{}
}

// An outage is a period in which a node has no carrier.
type outage struct {
	since    time.Time
	reported bool
}

// checkReadiness schedules an immediate check by monitorReadiness.
func (s *Session) checkReadiness() { signal(s.recheck) }

// signal wakes the reader of c, which has a capacity of 1.
func signal(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// monitorReadiness combines the manager's view of the intercepts with their leases and the
// carriers, until ctx is done. It keeps working without a manager.
func (s *Session) monitorReadiness(ctx context.Context) {
	var nodes nodeStatus
	for {
		nodes = s.checkNodes(nodes.outages)
		away := s.updateReadiness(nodes)
		if s.away.Swap(away) != away {
			signal(s.awayChanged)
		}
		interval := readinessInterval
		if len(nodes.outages) > 0 {
			interval = outageInterval
		}
		select {
		case <-tick.After(interval):
		case <-s.recheck:
		case <-nodes.connecting:
		case <-ctx.Done():
			return
		}
	}
}

// checkNodes inspects the carriers, and emits an event when a long outage begins or ends.
func (s *Session) checkNodes(previous map[string]outage) nodeStatus {
	status := nodeStatus{grace: connectGrace + connectTrips*min(s.pool.servers.RTT(), time.Second), outages: map[string]outage{}}
	nodes := s.carriers.currentNodes()
	for _, name := range slices.Sorted(maps.Keys(nodes)) {
		o := cmp.Or(previous[name], outage{since: time.Now()})
		ready, changed := nodes[name].Ready()
		if ready {
			status.ready++
			if o.reported {
				s.emit(Event{Kind: EventResumed, Message: "node " + name + " is reachable again", Duration: time.Since(o.since)})
			}
			continue
		}
		cause := cmp.Or(nodes[name].Err(), errStillConnecting)
		status.err = errs.New(codes.Unavailable, ReasonNodeUnreachable, "no tunnel to node %s: %v", name, cause).
			WithHint("traffic on that node goes to the application; check the node with 'trivet admin node list', or change --via")
		if time.Since(o.since) < status.grace {
			status.connecting = changed
		} else if !o.reported {
			o.reported = true
			s.emit(Event{Kind: EventWarning, Message: status.err.Message, Hint: status.err.Hint, Err: status.err})
		}
		status.outages[name] = o
	}
	return status
}

// updateReadiness expires, activates and deactivates intercepts. It reports whether the
// session has lost all nodes while pods redirected traffic to it.
func (s *Session) updateReadiness(nodes nodeStatus) (away bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// The pods stop redirecting once the manager hears of the absence, which does not end it.
	away = s.away.Load() && nodes.ready == 0 && nodes.err != nil
	for _, it := range s.intercepts {
		if !it.leaseEnd.IsZero() && time.Now().After(it.leaseEnd) {
			it.endLocked(stageRemoved, it.explainRemovalLocked(nil))
		}
		if !it.stage.established() {
			continue
		}
		it.nodeErr = nodes.err
		settled := it.checkPodsLocked(nodes)
		switch {
		case !redirects(it.info):
			// updateLocked has reported that.
		case s.detachedForLocked() > s.pool.servers.AccessLease():
			// The nodes have ended the intercept, and no server can say so.
			it.deactivateLocked(waitingForQuorum)
		case nodes.connecting != nil:
			// Nothing changes until every node is connected or has been reported.
		case nodes.ready == 0:
			away = nodes.err != nil // otherwise the nodes are not known yet
			it.deactivateLocked(waitingForTunnel)
		case it.stage == stageInactive && settled:
			it.served = true
			it.setStageLocked(stageActive)
			it.emit(Event{Kind: EventActive, Message: cmp.Or(it.info.GetMessage(), "receiving traffic")})
		}
	}
	return away
}

// deactivateLocked makes an active intercept wait, for the reason in message.
func (it *Intercept) deactivateLocked(message string) {
	if it.stage == stageActive {
		it.setStageLocked(stageInactive)
		it.emit(Event{Kind: EventWaiting, Message: message})
	}
}

// A podTracker remembers the pods of an intercept that do not redirect traffic.
type podTracker struct {
	// redirectingSince is when the first pod began to redirect, or zero. The grace period of the other
	// pods starts then.
	redirectingSince time.Time
	// pendingSince holds the pending pods by name.
	pendingSince map[string]time.Time
	// reported holds the problems that the user knows of and that still exist.
	reported map[problemKind]bool
}

// A problemKind groups the pods that share a warning.
type problemKind struct {
	state  nodev1.PodState
	reason string
}

// checkPodsLocked warns once about each kind of pod that does not redirect traffic. It
// reports whether no pod is still within its grace.
func (it *Intercept) checkPodsLocked(nodes nodeStatus) (settled bool) {
	now, before := time.Now(), it.pods
	it.pods = podTracker{pendingSince: map[string]time.Time{}, reported: map[problemKind]bool{}}
	if redirects(it.info) {
		it.pods.redirectingSince = cmp.Or(before.redirectingSince, now)
	}
	settled = true
	overdue := map[problemKind][]*sessionv1.Pod{}
	for _, pod := range it.info.GetPods() {
		_, unreachable := nodes.outages[pod.GetNode()]
		switch state := pod.GetState(); {
		case state == nodev1.PodState_POD_STATE_INTERCEPTED:
			continue
		case it.info.GetState() == sessionv1.Intercept_STATE_NO_PODS:
			continue // EventNoAgent covers the pod
		case state == nodev1.PodState_POD_STATE_FAILED:
			// Waiting would not help.
		case unreachable || !redirects(it.info):
			continue // the node's warning or EventWaiting covers the pod
		default:
			since := cmp.Or(before.pendingSince[pod.GetName()], now)
			if it.stage != stageActive {
				since = it.pods.redirectingSince // or a rollout could delay the activation forever
			}
			it.pods.pendingSince[pod.GetName()] = since
			if now.Sub(since) < nodes.grace {
				settled = false
				continue
			}
		}
		kind := problemKind{pod.GetState(), pod.GetProblem().GetReason()}
		overdue[kind] = append(overdue[kind], pod)
	}
	it.reportOverdueLocked(overdue, before.reported)
	return settled
}

// reportOverdueLocked warns about each kind of problem in overdue that the user does not know of yet.
func (it *Intercept) reportOverdueLocked(overdue map[problemKind][]*sessionv1.Pod, known map[problemKind]bool) {
	for kind, pods := range overdue {
		it.pods.reported[kind] = true
		if known[kind] {
			continue
		}
		err := problemError(pods[0].GetProblem())
		if len(pods) > 1 {
			err.Message += fmt.Sprintf(" (%d pods are affected)", len(pods))
		}
		it.emit(Event{Kind: EventWarning, Message: err.Message, Hint: err.Hint, Err: err})
	}
}
