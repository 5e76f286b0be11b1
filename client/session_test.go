package client

import (
	"context"
	"errors"
	"io"
	"reflect"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/internal/errs"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
	"trivet/test/kit/errtest"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/wait"
)

func TestSessionResumesOnAnotherServer(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 3)
	s := openSession(t, dialFake(t, f, fastOptions()))
	id := s.ID()
	if e := awaitEvent(t, s, EventConnected); e.Server != "s1" {
		t.Errorf("connected to %q, want s1", e.Server)
	}
	it := createIntercept(t, s)
	awaitEvent(t, s, EventActive)
	for _, step := range []struct{ kill, next string }{{"s1", "s2"}, {"s2", "s3"}} {
		f.Server(step.kill).Kill()
		if e := awaitEvent(t, s, EventReconnecting); e.Server != step.kill || e.Message == "" || e.Err == nil {
			t.Errorf("reconnecting event = %+v, want one about %s with a cause", e, step.kill)
		}
		if e := awaitEvent(t, s, EventConnected); e.Server != step.next {
			t.Errorf("connected to %q, want %s", e.Server, step.next)
		}
	}
	if s.ID() != id {
		t.Errorf("session ID changed from %s to %s", id, s.ID())
	}
	if n := len(f.Calls("WatchSession")); n < 3 {
		t.Errorf("WatchSession was called %d times, want one per server", n)
	}
	if n := len(f.Calls("OpenSession")) + len(f.Calls("CreateIntercept")); n != 2 {
		t.Errorf("got %d OpenSession and CreateIntercept calls, want 2", n)
	}
	if err := it.WaitActive(t.Context()); err != nil {
		t.Errorf("WaitActive() = %v", err)
	}
}

func TestSessionFailsOverFromHungServer(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 2)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	f.Server("s1").Hang()
	if e := awaitEvent(t, s, EventReconnecting); !errtest.Is(e.Err, "UNAVAILABLE: respond") {
		t.Errorf("cause = %v (%s), want %s", e.Err, errs.Reason(e.Err), "UNAVAILABLE: respond")
	}
	if e := awaitEvent(t, s, EventConnected); e.Server != "s2" {
		t.Errorf("connected to %q, want s2", e.Server)
	}
}

func TestSessionResumesWhenOnlyItsStreamEnds(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	id := s.ID()
	f.Change(func() { f.ClientSessions[id].EndWatch = io.EOF })
	e := awaitEvent(t, s, EventReconnecting)
	if !errtest.Is(e.Err, "UNAVAILABLE: closed the session stream") {
		t.Errorf("cause = %v, want %s", e.Err, "UNAVAILABLE: closed the session stream")
	}
	awaitEvent(t, s, EventConnected)
	if s.ID() != id {
		t.Errorf("session ID changed from %s to %s", id, s.ID())
	}
}

func TestExpiredSessionIsRecreated(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 2)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	it := createIntercept(t, s)
	awaitEvent(t, s, EventActive)
	old := s.ID()
	f.Reset()
	awaitEvent(t, s, EventRenewed)
	awaitEvent(t, s, EventActive)
	if s.ID() == old {
		t.Error("session ID did not change after the session expired")
	}
	if want := s.ID() + ":api"; it.ID() != want {
		t.Errorf("intercept ID = %s, want %s", it.ID(), want)
	}
	select {
	case <-it.Done():
		t.Errorf("intercept ended unexpectedly: %v", it.Err())
	default:
	}
}

func TestOpenWaitsForTheSessionOfAKilledClient(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	f.InjectErrors("OpenSession", errs.Errorf(codes.ResourceExhausted, "all sessions are in use"))
	awaitEvent(t, openSession(t, dialFake(t, f, fastOptions())), EventConnected)
}

func TestReplacedSessionSaysThatItWaits(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	createIntercept(t, s)
	awaitEvent(t, s, EventActive)
	f.InjectErrors("OpenSession", errs.Errorf(codes.ResourceExhausted, "all sessions are in use"))
	f.Reset()
	if e := awaitEvent(t, s, EventWarning); !strings.Contains(e.Message, "all sessions are in use") {
		t.Errorf("warning = %+v, want the limit", e)
	}
	awaitEvent(t, s, EventActive)
}

// TestSessionAdoptsRestoredSnapshot connects to an empty cluster and then restores
// a snapshot. The client must return to its original session and intercept.
func TestSessionAdoptsRestoredSnapshot(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 2)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	it := createIntercept(t, s)
	awaitEvent(t, s, EventActive)
	old, oldIntercept := s.ID(), it.ID()
	var restore func()
	f.Change(func() {
		sessions := f.ClientSessions
		restore = func() { f.ClientSessions = sessions }
	})
	f.Reset()
	awaitEvent(t, s, EventRenewed)
	awaitEvent(t, s, EventActive)
	if s.ID() == old {
		t.Fatal("session ID did not change after the reset")
	}
	made := len(f.Calls("CreateIntercept"))
	f.Change(restore)
	awaitEvent(t, s, EventRenewed)
	awaitEvent(t, s, EventActive)
	if s.ID() != old || it.ID() != oldIntercept {
		t.Errorf("session %s with intercept %s, want %s and %s", s.ID(), it.ID(), old, oldIntercept)
	}
	if n := len(f.Calls("CreateIntercept")) - made; n != 0 {
		t.Errorf("restored intercept was recreated %d times, want 0", n)
	}
	select {
	case <-it.Done():
		t.Errorf("intercept ended unexpectedly: %v", it.Err())
	default:
	}
}

func TestRecreateFailsOnConflict(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	it := createIntercept(t, s)
	awaitEvent(t, s, EventActive)
	f.InjectErrors("CreateIntercept", errs.New(codes.FailedPrecondition, ReasonConflict, "port is intercepted by bob"))
	f.Reset()
	if e := awaitEvent(t, s, EventFailed); errs.Reason(e.Err) != ReasonConflict {
		t.Errorf("failed with %v, want %s", e.Err, ReasonConflict)
	}
	receive(t, "the intercept to end", it.Done())
	if errs.Reason(it.Err()) != ReasonConflict {
		t.Errorf("Err() = %v", it.Err())
	}
}

func TestRecreateRetriesTransientErrors(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	createIntercept(t, s)
	awaitEvent(t, s, EventActive)
	// The nodes have not reported the workload yet, or an operator has yet to restore the policies.
	noWorkload := errs.New(codes.NotFound, "WORKLOAD_NOT_FOUND", "workload not found")
	noPolicies := errs.Errorf(codes.PermissionDenied, "no policy").WithMeta(errs.KeyNoPolicies, "true")
	for _, err := range []error{noWorkload, noPolicies} {
		f.InjectErrors("CreateIntercept", err)
		f.Reset()
		awaitEvent(t, s, EventWarning)
		awaitEvent(t, s, EventActive)
	}
}

func TestNewSessionIsDenied(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	it := createIntercept(t, s)
	awaitEvent(t, s, EventActive)
	f.InjectErrors("OpenSession", errs.Errorf(codes.PermissionDenied, "no policies yet").WithMeta(errs.KeyNoPolicies, "true"))
	f.Reset()
	awaitEvent(t, s, EventActive)
	f.InjectErrors("OpenSession", errs.Errorf(codes.PermissionDenied, "no policy"))
	f.Reset()
	receive(t, "the intercept to end", it.Done())
	if errs.Code(it.Err()) != codes.PermissionDenied {
		t.Errorf("Err() = %v, want the denial", it.Err())
	}
}

func TestSessionReportsOutage(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 2)
	s := openSession(t, dialFake(t, f, fastOptions()))
	awaitEvent(t, s, EventConnected)
	for _, srv := range f.Servers {
		srv.Kill()
	}
	awaitEvent(t, s, EventReconnecting)
	if e := awaitEvent(t, s, EventReconnecting); errs.Reason(e.Err) != ReasonNoServer {
		t.Errorf("cause = %v, want %s", e.Err, ReasonNoServer)
	}
	f.Servers[1].Start()
	if e := awaitEvent(t, s, EventConnected); e.Server != "s2" {
		t.Errorf("connected to %q, want s2", e.Server)
	}
}

func TestSessionHeartbeat(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()), func(o *SessionOptions) { o.HeartbeatInterval = 10 * time.Millisecond })
	awaitEvent(t, s, EventConnected)
	f.AwaitSession(s.ID(), "four heartbeats", func(s *fakemanager.Session) bool { return s.Heartbeats >= 4 })
	id := s.ID()
	f.Change(func() { f.ClientSessions[id].EndWatch = errs.New(codes.NotFound, ReasonSessionNotFound, "gone") })
	if e := awaitEvent(t, s, EventReconnecting); errs.Code(e.Err) != codes.NotFound {
		t.Errorf("cause = %v, want NotFound", e.Err)
	}
	// The next stream still finds it.
	awaitEvent(t, s, EventConnected)
	if n := len(f.Calls("OpenSession")); n != 1 {
		t.Errorf("got %d OpenSession calls, want 1", n)
	}
}

func TestCloseRemovesSession(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	createIntercept(t, s)
	if err := s.Close(t.Context()); err != nil {
		t.Fatal(err)
	}
	if n := f.CountSessions(); n != 0 || len(f.Calls("DeleteIntercept")) != 0 || len(f.Calls("CloseSession")) != 1 {
		t.Errorf("%d sessions remain, want all removed by a single call", n)
	}
	awaitEvent(t, s, EventRemoved)
	for {
		if _, err := s.Next(t.Context()); err != nil {
			if !errors.Is(err, io.EOF) {
				t.Errorf("after Close: %v, want io.EOF", err)
			}
			break
		}
	}
	if _, err := s.Intercept(t.Context(), testSpec()); !errtest.Is(err, "CANCELED: session is closed") {
		t.Errorf("Intercept after Close: %v", err)
	}
	if err := s.Close(t.Context()); err != nil {
		t.Errorf("second Close: %v", err)
	}
}

func TestCloseDoesNotHangWithoutServers(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	createIntercept(t, s)
	f.Server("s1").Kill()
	ctx, cancel := context.WithTimeout(t.Context(), 200*time.Millisecond)
	defer cancel()
	if err := s.Close(ctx); err == nil {
		t.Error("Close() without a server = nil, want an error")
	}
}

func TestOpenSessionError(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	f.InjectErrors("OpenSession", errs.Errorf(codes.InvalidArgument, "name must not be empty"))
	_, err := OpenSession(t.Context(), dialFake(t, f, fastOptions()), SessionOptions{})
	if err == nil || err.Error() != "open session: name must not be empty" || errs.Code(err) != codes.InvalidArgument {
		t.Errorf("OpenSession() = %v, want the manager's error", err)
	}
}

func TestInterceptStateEvents(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	f.Template.State = sessionv1.Intercept_STATE_WAITING
	s := openSession(t, dialFake(t, f, fastOptions()))
	it := createIntercept(t, s)
	awaitEvent(t, s, EventWaiting)
	cause := &carrierv1.Problem{Code: uint32(codes.FailedPrecondition), Reason: ReasonRefused, Message: "one; two", Hint: "three"}
	for _, step := range []struct {
		state sessionv1.Intercept_State
		want  InterceptState
		event Event
	}{
		{sessionv1.Intercept_STATE_ACTIVE, StateActive, Event{Kind: EventActive, Message: "confirmed by node a"}},
		{sessionv1.Intercept_STATE_NO_PODS, StateNoPods, Event{Kind: EventNoAgent, Message: "one; two", Hint: "three"}},
		{sessionv1.Intercept_STATE_WAITING, StateWaiting, Event{Kind: EventWaiting, Message: "waiting for the workload's pods to confirm"}},
		{sessionv1.Intercept_STATE_ACTIVE, StateActive, Event{Kind: EventActive, Message: "confirmed by node a"}},
		{sessionv1.Intercept_STATE_FAILED, StateEnded, Event{Kind: EventFailed, Message: `intercept "api": one; two`, Hint: "three"}},
	} {
		f.UpdateIntercepts(func(i *sessionv1.Intercept) { i.State, i.Error, i.Message = step.state, cause, "confirmed by node a" })
		e := awaitEvent(t, s, step.event.Kind)
		if e.Intercept != "api" || e.Message != step.event.Message || e.Hint != step.event.Hint || it.Status().State != step.want {
			t.Errorf("%s: event %+v in state %s, want %+v in state %s", step.state, e, it.Status().State, step.event, step.want)
		}
	}
	if err := it.WaitActive(t.Context()); errs.Code(err) != codes.FailedPrecondition || Reason(err) != ReasonRefused {
		t.Errorf("WaitActive() after a failure = %v, want FailedPrecondition", err)
	}
	if err := it.Close(t.Context()); err != nil || len(f.Calls("DeleteIntercept")) != 1 {
		t.Errorf("Close() = %v, want the failed intercept to be deleted", err)
	}
}

func TestSpecAndStatusCrossTheWire(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	f.Change(func() { f.Template.Pods = []*sessionv1.Pod{pod("web-0", "node-a", intercepted)} })
	it := interceptTo(t, s, 8080, func(sp *InterceptSpec) {
		sp.Port, sp.ExtraPorts, sp.LocalHost = "http", []PortMapping{{Local: 5353, Remote: "53/UDP"}}, "127.0.0.2"
		sp.Filter = HTTPFilter{Headers: map[string]string{"x-dev": "me"}, Paths: []string{"/a"}, Methods: []string{"GET"}, Key: "k"}
		sp.Wiretap, sp.Force, sp.Lease = true, true, time.Hour
	})
	wantRequest := &sessionv1.CreateInterceptRequest{
		SessionId: s.ID(), Name: "api", Namespace: "shop", Workload: "web", LocalAddress: "127.0.0.2",
		Ports:   []*sessionv1.PortMapping{{Remote: "http", Local: 8080}, {Remote: "53/UDP", Local: 5353}},
		Filter:  &sessionv1.HttpFilter{Headers: map[string]string{"x-dev": "me"}, Paths: []string{"/a"}, Methods: []string{"GET"}, Key: "k"},
		Wiretap: true, Force: true,
		Lease: durationpb.New(time.Hour),
	}
	f.Change(func() {
		if got := f.ClientSessions[wantRequest.GetSessionId()].LastCreate; !proto.Equal(got, wantRequest) {
			t.Errorf("request = %v, want %v", got, wantRequest)
		}
	})
	want := InterceptStatus{
		State: StateActive, ID: s.ID() + ":api", Session: s.ID(), Namespace: "shop", Workload: "web", Container: "web",
		Ports: []InterceptPort{{Name: "http", Number: 80, Local: 8080, Protocol: "TCP"}, {Number: 53, Local: 5353, Protocol: "UDP"}},
		Pods:  []InterceptPod{{Name: "web-0", Node: "node-a"}}, Environment: map[string]string{"APP": "web"},
	}
	if got := it.Status(); !reflect.DeepEqual(got, want) {
		t.Errorf("Status() = %+v, want %+v", got, want)
	}
}

func TestInterceptRemovedRemotely(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	it := createIntercept(t, s)
	awaitEvent(t, s, EventActive)
	f.RemoveIntercept(it.ID())
	awaitEvent(t, s, EventRemoved)
	receive(t, "the intercept to end", it.Done())
	if errs.Reason(it.Err()) != ReasonRemoved {
		t.Errorf("Err() = %v", it.Err())
	}
}

func TestStaleStateKeepsIntercept(t *testing.T) {
	t.Parallel()
	_, s := startSession(t)
	it := interceptTo(t, s, 8080)
	// A state from before the creation says nothing, even about an earlier intercept of the name.
	ended := &sessionv1.Intercept{Name: "api", State: sessionv1.Intercept_STATE_ENDED, Error: &carrierv1.Problem{Reason: ReasonDeleted}}
	s.applyState(new(sessionv1.SessionState), nil)
	s.applyState(&sessionv1.SessionState{Intercepts: []*sessionv1.Intercept{ended}}, nil)
	if err := it.WaitActive(t.Context()); err != nil {
		t.Errorf("intercept ended unexpectedly: %v", err)
	}
	// As the first state of a stream, it follows a restore.
	s.applyState(&sessionv1.SessionState{Intercepts: []*sessionv1.Intercept{ended}}, []*Intercept{it})
	if Reason(it.Err()) != ReasonDeleted {
		t.Errorf("Err() = %v, want %s", it.Err(), ReasonDeleted)
	}
}

func TestRemovalDuringFailoverIsNoticed(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	it := interceptTo(t, s, 8080)
	f.Server("s1").Kill()
	f.RemoveIntercept(it.ID())
	f.Change(func() { f.SessionRevision = 0 }) // as after a restore
	f.Server("s1").Start()
	if e := awaitEvent(t, s, EventRemoved); Reason(e.Err) != ReasonRemoved || e.Hint == "" {
		t.Errorf("event = %+v, want the manager's explanation", e)
	}
}

func TestStateMayOvertakeCreation(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	f.Change(func() {
		f.Template.State = sessionv1.Intercept_STATE_WAITING
		f.AfterCreate = func() {
			f.UpdateIntercepts(func(i *sessionv1.Intercept) { i.State = sessionv1.Intercept_STATE_ACTIVE })
			wait.Until(t, "the state to arrive", func() bool {
				s.mu.Lock()
				defer s.mu.Unlock()
				return redirects(findIntercept(s.latest, "api"))
			})
		}
	})
	interceptTo(t, s, 8080)
}

func TestLeaseExpiry(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	s := openSession(t, dialFake(t, f, fastOptions()))
	sp := testSpec()
	sp.Lease = 500 * time.Millisecond
	it, err := s.Intercept(t.Context(), sp)
	if err != nil {
		t.Fatal(err)
	}
	f.RemoveIntercept(it.ID())
	receive(t, "the intercept to end", it.Done())
	if errs.Reason(it.Err()) != ReasonLeaseExpired {
		t.Errorf("Err() = %v, want %s", it.Err(), ReasonLeaseExpired)
	}
}

func TestLeaseExpiresWithoutServers(t *testing.T) {
	t.Parallel()
	f, s := startSession(t)
	sp := testSpec()
	sp.Lease = 500 * time.Millisecond
	if _, err := s.Intercept(t.Context(), sp); err != nil {
		t.Fatal(err)
	}
	f.Server("s1").Kill()
	if e := awaitEvent(t, s, EventRemoved); Reason(e.Err) != ReasonLeaseExpired {
		t.Errorf("event = %+v, want %s", e, ReasonLeaseExpired)
	}
}

func TestInterceptSpecValidate(t *testing.T) {
	t.Parallel()
	for name, change := range map[string]func(*InterceptSpec){
		"no name":        func(s *InterceptSpec) { s.Name = "" },
		"bad name":       func(s *InterceptSpec) { s.Name = "a:b" },
		"no workload":    func(s *InterceptSpec) { s.Workload = "" },
		"no port":        func(s *InterceptSpec) { s.LocalPort = 0 },
		"port too high":  func(s *InterceptSpec) { s.LocalPort = 70000 },
		"host and port":  func(s *InterceptSpec) { s.LocalHost = "example.org:80" },
		"negative lease": func(s *InterceptSpec) { s.Lease = -1 },
	} {
		s := testSpec()
		change(&s)
		if err := s.Validate(); errs.Reason(err) != "INVALID_ARGUMENT" || errs.Code(err) != codes.InvalidArgument {
			t.Errorf("%s: error = %v, want a validation error", name, err)
		}
	}
	s := testSpec()
	if err := s.Validate(); err != nil {
		t.Error(err)
	}
}

func TestInterceptConflict(t *testing.T) {
	t.Parallel()
	f := fakemanager.New(t, 1)
	conflict := errs.New(codes.FailedPrecondition, ReasonConflict, "port 80 is taken by bob").WithHint("use --force")
	s := openSession(t, dialFake(t, f, fastOptions()))
	f.InjectErrors("CreateIntercept", conflict)
	_, err := s.Intercept(t.Context(), testSpec())
	if e := errs.From(err); e.Reason != ReasonConflict || e.Hint != "use --force" ||
		err.Error() != `create intercept "api": port 80 is taken by bob` {
		t.Errorf("Intercept() = %v (%s), want the conflict", err, errs.Reason(err))
	}
	// The failure frees the name.
	sp := testSpec()
	sp.Force = true
	if _, err := s.Intercept(t.Context(), sp); err != nil {
		t.Errorf("Intercept() with Force = %v", err)
	}
	if _, err := s.Intercept(t.Context(), sp); errs.Reason(err) != ReasonNameTaken {
		t.Errorf("Intercept() with a duplicate name = %v, want INTERCEPT_EXISTS", err)
	}
}

func TestEventQueueDropsConnectionEventsFirst(t *testing.T) {
	t.Parallel()
	q := newEventQueue()
	q.put(Event{Kind: EventActive})
	for range maxEvents + 9 {
		q.put(Event{Kind: EventConnection})
	}
	q.put(Event{Kind: EventReconnecting})
	q.close()
	var kinds []EventKind
	var missed uint64
	for {
		e, err := q.next(t.Context())
		if err != nil {
			break
		}
		kinds, missed = append(kinds, e.Kind), missed+e.Missed
	}
	if len(kinds) != maxEvents || kinds[0] != EventActive || kinds[maxEvents-1] != EventReconnecting {
		t.Errorf("got %d events from %s to %s, want a full queue from active to reconnecting", len(kinds), kinds[0], kinds[len(kinds)-1])
	}
	if missed != 11 {
		t.Errorf("missed = %d, want 11", missed)
	}
}

func testSpec() InterceptSpec {
	return InterceptSpec{Name: "api", Workload: "web", LocalPort: 8080}
}

func createIntercept(t *testing.T, s *Session) *Intercept {
	t.Helper()
	it, err := s.Intercept(t.Context(), testSpec())
	if err != nil {
		t.Fatal(err)
	}
	return it
}
