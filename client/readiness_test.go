package client

import (
	"context"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	"trivet/client/capture"
	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/test/kit/errtest"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

func wantUnreachable(t *testing.T, s *Session, node string) {
	t.Helper()
	if e := awaitEvent(t, s, EventWarning); Reason(e.Err) != ReasonNodeUnreachable || !strings.Contains(e.Message, node) {
		t.Errorf("warning = %+v, want one that %s is unreachable", e, node)
	}
}

func TestInterceptIsActiveOnlyWithACarrier(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	f.TunnelNode.Unreachable.Store(true)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitAway := func(want bool) {
		t.Helper()
		f.AwaitSession(s.ID(), "the presence to change", func(s *fakemanager.Session) bool { return s.Away == want })
	}
	it := createIntercept(t, s)
	wantUnreachable(t, s, "node-a")
	done, cancel := context.WithCancel(t.Context())
	cancel()
	if err := it.WaitActive(done); !errtest.Is(err, "CANCELED: is not active") || !strings.Contains(err.Error(), "no tunnel to node node-a") {
		t.Errorf("WaitActive() = %v, want an error that names the node", err)
	}
	awaitAway(true)

	f.TunnelNode.Unreachable.Store(false)
	awaitEvent(t, s, EventActive)
	awaitAway(false)

	f.TunnelNode.Close()
	wantUnreachable(t, s, "node-a")
	awaitEvent(t, s, EventWaiting)
	awaitAway(true)

	// The manager answers an absence by suspending the pods.
	f.UpdateIntercepts(func(i *sessionv1.Intercept) { i.State = sessionv1.Intercept_STATE_WAITING })
	wait.Until(t, "the state arrives", func() bool {
		s.mu.Lock()
		defer s.mu.Unlock()
		return !redirects(it.info)
	})
	if !s.updateReadiness(nodeStatus{err: errs.Errorf(codes.Unavailable, "no tunnel")}) {
		t.Error("the session is no longer away, although it reaches no node")
	}
}

func TestNewUnreachableNodeIsReported(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	it := interceptTo(t, s, 8080)
	added := f.AddTunnelNode("node-b", true)
	wantUnreachable(t, s, "node-b")
	if err := it.WaitActive(t.Context()); err != nil {
		t.Errorf("WaitActive() with one reachable node = %v", err)
	}
	added.Unreachable.Store(false)
	awaitEvent(t, s, EventResumed)
}

func TestManagerWarningsAreReportedOnce(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	interceptTo(t, s, 8080)
	for _, message := range []string{"first", "second"} {
		f.UpdateIntercepts(func(i *sessionv1.Intercept) {
			i.Warnings = append(i.Warnings, &carrierv1.Problem{Reason: "R", Message: message, Hint: "hint"})
		})
		if e := awaitEvent(t, s, EventWarning); e.Message != message || e.Hint != "hint" || Reason(e.Err) != "R" {
			t.Errorf("event = %+v, want message %q", e, message)
		}
	}
}

func TestMissedConnectionsAreReported(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	it := interceptTo(t, s, 8080, func(sp *InterceptSpec) { sp.ExtraPorts = []PortMapping{{Local: 5353, Remote: "53/UDP"}} })
	for want, m := range map[string]*carrierv1.Missed{
		"sent 7 connections to the application while this client was unreachable": {Intercept: it.ID(), Count: 7, Reason: "owner_away"},
		"dropped 1 connection on port 53/UDP while it was overloaded": {
			Intercept: it.ID() + "-53-udp", Count: 1, Reason: "overloaded", Dropped: true,
		},
	} {
		wantAccepted(t, f.TunnelNode.OpenStream(&carrierv1.Open{Target: &carrierv1.Open_Missed{Missed: m}}))
		if e := awaitEvent(t, s, EventFallback); e.Message != "node node-a "+want || e.Count != m.GetCount() || e.Intercept != "api" {
			t.Errorf("event = %+v, want message %q", e, want)
		}
	}
}

func TestMissedOlderRequestsAreReportedAfterEachPause(t *testing.T) {
	t.Parallel()
	const want = "a matching request was missed"
	f, s := startSession(t)
	it := interceptTo(t, s, 8080, func(sp *InterceptSpec) { sp.Filter.Key = "k" })
	report := func(pause time.Duration, count uint64, reason string) {
		s.mu.Lock()
		it.passedAt = time.Now().Add(-pause)
		s.mu.Unlock()
		m := &carrierv1.Missed{Intercept: it.ID(), Count: count, Reason: reason}
		wantAccepted(t, f.TunnelNode.OpenStream(&carrierv1.Open{Target: &carrierv1.Open_Missed{Missed: m}}))
	}
	var shown errs.Repeats
	for range 2 {
		report(2*passedQuiet, 1, "not_moved")
		if e := awaitEvent(t, s, EventWarning); !strings.HasPrefix(e.Message, want) || !strings.Contains(e.Hint, "send it again") || !shown.IsNew(e.Err) {
			t.Errorf("event = %+v, want a new warning %q", e, want)
		}
	}
	report(-time.Hour, 1, "not_moved") // no slowness makes this a pause
	report(0, 0, "overloaded")
	for e := (Event{}); e.Kind != EventFallback; {
		var err error
		e, err = s.Next(t.Context())
		if err != nil || strings.Contains(e.Message, "already open") {
			t.Fatalf("without a pause: %+v, %v", e, err)
		}
	}
}

func TestLossesOfCatchAreTotaled(t *testing.T) {
	t.Parallel()
	f, s := startSession(t, func(o *SessionOptions) { o.Capture = new(capture.Store) })
	it := interceptTo(t, s, 0, func(sp *InterceptSpec) { sp.Catch = new(Catch) })
	report := func(count uint64) {
		m := &carrierv1.Missed{Intercept: it.ID(), Count: count, Reason: "packets_dropped"}
		wantAccepted(t, f.TunnelNode.OpenStream(&carrierv1.Open{Target: &carrierv1.Open_Missed{Missed: m}}))
	}
	for _, total := range []string{"10 packets", "20 packets"} {
		report(10)
		if e := awaitEvent(t, s, EventWarning); !strings.Contains(e.Message, total) {
			t.Errorf("event = %+v, want a warning about %s", e, total)
		}
	}
	s.mu.Lock()
	it.losses["packets_dropped"].toldAt = time.Now().Add(time.Hour) // no slowness makes the next one due
	s.mu.Unlock()
	report(1)
	if rest := it.TakeLosses(); len(rest) != 1 || !strings.Contains(rest[0].Error(), "21 packets") || it.TakeLosses() != nil {
		t.Errorf("TakeLosses() = %v, want the total, once", rest)
	}
}

func TestNodeWarningsAreReportedOnce(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	it := interceptTo(t, s, 8080)
	for _, message := range []string{"first", "first", "second"} {
		w := &carrierv1.Warning{Intercept: it.ID(), Message: message, Hint: "hint"}
		wantAccepted(t, f.TunnelNode.OpenStream(&carrierv1.Open{Target: &carrierv1.Open_Warning{Warning: w}}))
	}
	for _, want := range []string{"first", "second"} {
		if e := awaitEvent(t, s, EventWarning); e.Message != want || e.Hint != "hint" || e.Intercept != "api" {
			t.Errorf("event = %+v, want message %q", e, want)
		}
	}
}

const (
	intercepted = nodev1.PodState_POD_STATE_INTERCEPTED
	pending     = nodev1.PodState_POD_STATE_PENDING
	failed      = nodev1.PodState_POD_STATE_FAILED
)

// pod returns a pod whose problem, if it has one, is its name.
func pod(name, node string, state nodev1.PodState) *sessionv1.Pod {
	p := &sessionv1.Pod{Name: name, Node: node, State: state}
	if state != intercepted {
		p.Problem = &carrierv1.Problem{Reason: state.String(), Message: name}
	}
	return p
}

// wantEvents checks the next events, apart from those about the connection to the manager.
func wantEvents(t *testing.T, s *Session, want ...string) {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), wait.Timeout)
	defer cancel()
	for len(want) > 0 {
		e, err := s.Next(ctx)
		if e.Kind == EventConnected {
			continue
		}
		if got := string(e.Kind) + ": " + e.Message; err != nil || !strings.HasPrefix(got, want[0]) {
			t.Fatalf("event = %q, %v; want %q", got, err, want[0])
		}
		want = want[1:]
	}
}

func setPods(f *fakemanager.Manager, pods ...*sessionv1.Pod) {
	f.UpdateIntercepts(func(i *sessionv1.Intercept) { i.State, i.Pods = sessionv1.Intercept_STATE_PARTIAL, pods })
}

func TestActivationWaitsForEveryPod(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	f.Change(func() { f.Template.State = sessionv1.Intercept_STATE_WAITING })
	createIntercept(t, s)
	setPods(f, pod("armed", "node-a", intercepted), pod("silent", "node-a", pending), pod("mute", "node-a", pending))
	wantEvents(t, s, "waiting", "warning: silent (2 pods are affected)", "active")
}

func TestActiveInterceptReportsNewPods(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	it := interceptTo(t, s, 8080)
	setPods(f, pod("armed", "node-a", intercepted), pod("silent", "node-a", pending), pod("upstream", "node-a", failed))
	wantEvents(t, s, "warning: upstream", "warning: silent")
	if got := it.Status(); got.State != StateActive || got.Pods[0].Err != nil || Reason(got.Pods[2].Err) != failed.String() {
		t.Errorf("Status() = %+v, want an active intercept with the problems of its pods", got)
	}
	f.RemoveIntercept(it.ID())
	wantEvents(t, s, "removed")
}

func TestUnreachableNodeCoversItsPods(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	f.AddTunnelNode("node-b", true)
	f.Template.State = sessionv1.Intercept_STATE_WAITING
	s := openSession(t, dialFake(t, f, fastOptions()))
	createIntercept(t, s)
	setPods(f, pod("armed", "node-a", intercepted), pod("far", "node-b", pending))
	wantEvents(t, s, "waiting", "warning: no tunnel to node node-b", "active")
}
