//go:build linux

package agent

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/testing/protocmp"

	"trivet/node/traffic/steal"
	"trivet/node/workload"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

const session = "agent:uid-0"

// awaitSession waits until the agent has opened both of its streams.
func (r *fixture) awaitSession() {
	r.t.Helper()
	r.manager.Await("the agent's streams", func(s fakemanager.State) bool {
		return s.AgentStreams[session] == 1 && s.Dials[session] == 1
	})
}

// activate creates an intercept and waits until it is active.
func (r *fixture) activate(change ...func(*nodev1.Intercept)) {
	r.t.Helper()
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", change...))
	r.awaitActive("client-1:one")
}

func (r *fixture) awaitActive(id string) {
	r.t.Helper()
	r.manager.AwaitIntercept(id, nodev1.Intercept_STATE_ACTIVE)
}

// expectRejection waits until client-1:one has failed with a message that has all parts.
func (r *fixture) expectRejection(parts ...string) *nodev1.ReviewInterceptRequest {
	r.t.Helper()
	review := r.manager.AwaitIntercept("client-1:one", inactive)
	for _, part := range parts {
		if !strings.Contains(review.GetMessage(), part) {
			r.t.Errorf("rejection = %q, want it to contain %q", review.GetMessage(), part)
		}
	}
	return review
}

func TestAgentInfo(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.awaitSession()
	want := &nodev1.Agent{
		Namespace: "default", Workload: "echo", Kind: "Deployment", PodName: "echo-0", PodIp: "10.1.2.3", PodUid: "uid-0",
		Containers: map[string]*nodev1.ContainerExport{
			"app":     {Environment: map[string]string{"TELEPRESENCE_CONTAINER": "app"}},
			"sidecar": {Environment: map[string]string{"TELEPRESENCE_CONTAINER": "sidecar"}},
		},
	}
	if d := cmp.Diff(want, r.manager.State().Agents[session], protocmp.Transform()); d != "" {
		t.Errorf("agent info (-want +got):\n%s", d)
	}
}

func TestPodWithoutContainerApprovesLast(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{pod: func(pod *workload.Pod) { pod.Containers[0].Spec = &nodev1.ContainerSpec{} }})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo"))
	r.awaitArmed(1)
	r.manager.SetIntercepts()
	r.awaitArmed(0)
	if n := metricValue(t, r.metrics.reviews.WithLabelValues("intercepted")); n != 0 {
		t.Errorf("sent %v approvals without waiting for other pods, want 0", n)
	}
	r.activate() // no other pod approves
}

func TestWaitingInterceptIsArmedThenApproved(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.manager.OnTunnel(fakemanager.ForwardTo(startGreeter(t, "laptop")))
	// No connection precedes the intercept. The agent would report on it in this review or in a later one.
	r.activate()
	reviews := r.manager.State().Reviews
	want := []*nodev1.ReviewInterceptRequest{{
		SessionId: session, Intercept: "client-1:one", State: intercepted,
		Message:   "confirmed by node node-a (proxy); source IP addresses are not preserved: the proxy connects from outside the pod",
		Container: &nodev1.ContainerExport{Environment: map[string]string{"TELEPRESENCE_CONTAINER": "app"}},
	}}
	if d := cmp.Diff(want, reviews, protocmp.Transform()); d != "" {
		t.Errorf("reviews (-want +got):\n%s", d)
	}
	expectGreeting(t, r.dial(), "laptop")

	r.manager.SetIntercepts()
	wait.Until(t, "traffic to return to the application", func() bool {
		c := r.dial()
		defer c.Close()
		buf := make([]byte, 3)
		_, err := c.Read(buf)
		return err == nil && string(buf) == "app"
	})
}

func TestRejectionNamesConflict(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.awaitSession()
	r.activate()
	r.manager.SetIntercepts(
		fakemanager.NewIntercept("client-1", "one", "echo", func(i *nodev1.Intercept) { i.State = active }),
		fakemanager.NewIntercept("client-0", "two", "echo"),
		fakemanager.NewIntercept("client-2", "three", "echo", func(i *nodev1.Intercept) { i.Container = "x" }),
	)
	r.manager.AwaitIntercept("client-0:two", inactive)
	r.manager.AwaitIntercept("client-2:three", inactive)
	st := r.manager.State()
	if got, want := st.Verdicts["client-0:two"].GetMessage(), `Conflicts with the currently-served intercept "client-1:one"`; got != want {
		t.Errorf("message = %q, want %q", got, want)
	}
	if got, want := st.Verdicts["client-2:three"].GetMessage(), `No match for container "x"`; got != want {
		t.Errorf("message = %q, want %q", got, want)
	}
}

func TestAttachFailureIsReportedInReview(t *testing.T) {
	t.Parallel()
	var fixed atomic.Bool
	r := newFixture(t, fixtureOptions{wrap: func(attach attachFunc) attachFunc {
		return func(ctx context.Context, p *workload.Pod) (steal.Backend, error) {
			if !fixed.Load() {
				return nil, errors.New("the namespace is gone")
			}
			return attach(ctx, p)
		}
	}})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo"))
	r.manager.AwaitIntercept("client-1:one", inactive)
	if got, want := r.manager.State().Verdicts["client-1:one"].GetMessage(), "cannot intercept port 8080/TCP: the namespace is gone"; got != want {
		t.Errorf("message = %q, want %q", got, want)
	}
	// The agent keeps retrying, so a later intercept succeeds.
	fixed.Store(true)
	wait.Until(t, "an active intercept", func() bool {
		r.manager.SetIntercepts(fakemanager.NewIntercept("client-2", "two", "echo"))
		var d nodev1.Intercept_State
		r.manager.Await("a review", func(s fakemanager.State) bool {
			d = s.Intercepts["client-2:two"].GetState()
			return d != waiting
		})
		return d == active
	})
}

func TestPortWithoutProxyListenerIsRejected(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", func(i *nodev1.Intercept) {
		i.Port = 9090
	}))
	r.manager.AwaitIntercept("client-1:one", inactive)
}

func TestSessionIsResumedAtAnotherServer(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{servers: 3})
	r.manager.OnTunnel(fakemanager.ForwardTo(startGreeter(t, "laptop")))
	r.awaitSession()
	// The intercept starts out reviewed, because a review that is in flight when its
	// server dies is legitimately sent again.
	r.activate(func(i *nodev1.Intercept) { i.State, i.Pods = active, map[string]nodev1.PodState{"uid-0": intercepted} })
	wait.Until(t, "the port to be armed", func() bool { return metricValue(t, r.metrics.armed) == 1 })
	for _, s := range r.servers {
		s.Kill()
		// The remaining servers carry the intercept.
		c := r.dial()
		expectGreeting(t, c, "laptop")
		expectEcho(t, c, "after a failover")
		s.Start()
		r.manager.Await("one stream again", func(st fakemanager.State) bool { return st.AgentStreams[session] == 1 })
	}
	log := r.manager.State().Log
	if got := slices.DeleteFunc(slices.Clone(log), func(l string) bool { return l != "arrive "+session }); len(got) != 1 {
		t.Errorf("want exactly one arrival, got %v", log)
	}
	if !slices.Contains(log, "reconnect "+session) {
		t.Errorf("the agent did not resume its session: %v", log)
	}
	if n := len(r.manager.State().Reviews); n != 0 {
		t.Errorf("got %d reviews of a recorded state, want 0", n)
	}
}

func TestFailoverFromHungServer(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{servers: 2})
	r.manager.OnTunnel(fakemanager.ForwardTo(startGreeter(t, "laptop")))
	r.awaitSession()
	r.activate()
	r.servers[0].Hang()
	expectGreeting(t, r.dial(), "laptop")
	r.manager.Await("the session at the other server", func(s fakemanager.State) bool {
		return slices.Contains(s.Log, "reconnect "+session)
	})
}

func TestExpiredSessionIsRecreated(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.awaitSession()
	r.manager.DropAgent(session)
	r.manager.Await("a second arrival", func(s fakemanager.State) bool {
		n := 0
		for _, l := range s.Log {
			if l == "arrive "+session {
				n++
			}
		}
		return n == 2 && s.AgentStreams[session] == 1
	})
}

func TestInterceptSurvivesManagerOutage(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.manager.OnTunnel(fakemanager.ForwardTo(startGreeter(t, "laptop")))
	r.awaitSession()
	r.activate()
	r.servers[0].Kill()
	// The connection is held until a server is back.
	c := r.dial()
	wait.Until(t, "a held connection", func() bool { return r.metric("trivet_node_connections_held") == 1 })
	r.servers[0].Start()
	expectGreeting(t, c, "laptop")
}

func TestRetiredAgentDeparts(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.awaitSession()
	r.activate()
	if err := r.agent.Retire(context.Background()); err != nil {
		t.Fatal(err)
	}
	if log := r.manager.State().Log; !slices.Contains(log, "depart "+session) {
		t.Errorf("agent did not depart: %v", log)
	}
	if got := metricValue(t, r.metrics.armed); got != 0 {
		t.Errorf("%v ports are still armed", got)
	}
}

func TestReviewIsRepeatedWhenAnInterceptWaitsAgain(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.awaitSession()
	r.activate()
	// The intercept waits again after its client reconnects.
	r.manager.SetIntercepts(fakemanager.NewIntercept("client-1", "one", "echo", func(i *nodev1.Intercept) {
		i.State = ownerAway
	}))
	wait.Until(t, "a disarmed port", func() bool { return metricValue(t, r.metrics.armed) == 0 })
	r.activate()
	got := r.manager.State().Reviews
	if len(got) != 2 {
		t.Errorf("got %d reviews, want 2: %v", len(got), got)
	}
	if d := cmp.Diff(got[0], got[1], protocmp.Transform(), cmpopts.EquateEmpty()); d != "" {
		t.Errorf("the second review differs:\n%s", d)
	}
}

// awaitPod waits until the manager has recorded state for the pod, and returns the last review.
func (r *fixture) awaitPod(state nodev1.PodState) (review *nodev1.ReviewInterceptRequest) {
	r.t.Helper()
	r.manager.Await("the pod in "+state.String(), func(s fakemanager.State) bool {
		if s.Intercepts["client-1:one"].GetPods()["uid-0"] != state {
			return false
		}
		review = s.Reviews[len(s.Reviews)-1]
		return true
	})
	return review
}

func TestActiveInterceptIsReviewedWhenThePodDiffers(t *testing.T) {
	t.Parallel()
	p := &fakePauser{hold: true}
	r := newFixture(t, fixtureOptions{replace: p.replace})
	r.activate(withReplace, func(i *nodev1.Intercept) { i.State = active })
	wait.Until(t, "the pause request", p.requested("uid-0: app"))
	p.reply(errors.New("freezer unavailable"))
	if got, want := r.awaitPod(failed).GetMessage(), "cannot intercept port 8080/TCP: freezer unavailable"; got != want {
		t.Errorf("message = %q, want %q", got, want)
	}
	// The next attempt succeeds.
	if export := r.awaitPod(intercepted).GetContainer(); export != nil {
		t.Errorf("the review of an active intercept exports %v", export)
	}
	r.manager.DropAgent(session) // which clears the record
	r.awaitPod(intercepted)
}

func TestFailedReviewIsRetried(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	failure := status.Error(codes.Internal, "injected")
	r.manager.InjectErrors("ReviewIntercept", failure, failure)
	r.activate()
}

func TestFlushWaitsForTheDriver(t *testing.T) {
	t.Parallel()
	r := newFixture(t, fixtureOptions{})
	r.activate()
	r.stopSync()
	r.agent.SetIntercepts(nil)
	if err := r.agent.Flush(t.Context()); err != nil {
		t.Fatal(err)
	}
	if n := metricValue(t, r.metrics.armed); n != 0 {
		t.Errorf("%v ports are armed after Flush, want 0", n)
	}
}
