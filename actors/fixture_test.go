package actors

import (
	"context"
	"errors"
	"fmt"
	"runtime/debug"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"go.uber.org/goleak"

	"trivet/fsm"
	"trivet/internal/actor"
	commandv1 "trivet/proto/trivet/command/v1"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// A fault is a failure injected into a proposal.
type fault int

const (
	none         fault = iota
	lost               // not applied; returns an error
	lostResponse       // applied, but returns an error
	hang               // blocks until canceled
)

var errUnknownOutcome = errors.New("leadership lost during the proposal")

// reporter is the subset of testing.TB that the fixtures use.
type reporter interface {
	Helper()
	Errorf(format string, args ...any)
	Fatalf(format string, args ...any)
}

// fakeReplicator is a Replicator backed by a single state machine. It fails the
// test if the actors propose unfenced or overlapping commands.
type fakeReplicator struct {
	t reporter
	m *fsm.Machine

	mu    sync.Mutex
	term  uint64
	index uint64
	// proposed is every command that actors sent, applied or not.
	proposed []*commandv1.Command
	inFlight map[string]bool
	// onPropose and onConfirm, if not nil, inject failures.
	onPropose func(*commandv1.Command) fault
	onConfirm func() error
	// onRoot, if not nil, is called with the stack of each caller of Root.
	onRoot func(stack string)
}

func newFakeReplicator(t reporter, o fsm.Options) *fakeReplicator {
	return &fakeReplicator{t: t, m: fsm.New(o), term: 1, inFlight: make(map[string]bool)}
}

// apply applies commands as a peer or operator would.
func (w *fakeReplicator) apply(cmds ...*commandv1.Command) []*commandv1.Result {
	w.t.Helper()
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.applyLocked(cmds)
}

func (w *fakeReplicator) applyLocked(cmds []*commandv1.Command) []*commandv1.Result {
	w.t.Helper()
	w.index++
	for _, c := range cmds {
		c.Version = fsm.CommandVersion
		c.Time = time.Now().UnixNano()
	}
	results, err := w.m.Apply(fsm.Position{Index: w.index, Term: w.term}, &commandv1.Entry{Commands: cmds})
	if err != nil {
		w.t.Errorf("apply: %v", err)
	}
	return results
}

// must applies a command that has to succeed.
func (w *fakeReplicator) must(cmd *commandv1.Command) *commandv1.Result {
	w.t.Helper()
	r := w.apply(cmd)[0]
	if r.Code != commandv1.Code_CODE_OK {
		w.t.Fatalf("%T rejected: %s %s", cmd.Op, r.Reason, r.Message)
	}
	return r
}

// affectedIDs returns the IDs of the rows that a command changes.
func affectedIDs(c *commandv1.Command) []string {
	var ids []string
	if s := c.GetSetIntercept(); s != nil {
		ids = append(ids, s.Id)
	}
	if a := c.GetAdvanceRollout(); a != nil {
		ids = append(ids, a.Id)
	}
	for _, item := range c.GetExpireSessions().GetItems() {
		ids = append(ids, item.SessionId)
	}
	return ids
}

// checkRules fails the test when a command lacks a fence.
func (w *fakeReplicator) checkRules(c *commandv1.Command) {
	if c.ExpectedTerm == 0 {
		w.t.Errorf("%T without a term", c.Op)
	}
	switch op := c.Op.(type) {
	case *commandv1.Command_SetIntercept:
		if s := op.SetIntercept; s.SeenModifyRevision == 0 {
			w.t.Errorf("intercept %s decided without a revision", s.Id)
		}
	case *commandv1.Command_AdvanceRollout:
		if a := op.AdvanceRollout; a.SeenModifyRevision == 0 {
			w.t.Errorf("rollout %s decided without a revision", a.Id)
		}
	case *commandv1.Command_ExpireSessions, *commandv1.Command_AssignInstances, *commandv1.Command_ReportInstance, *commandv1.Command_ResetInstances,
		*commandv1.Command_SetNodePresence, *commandv1.Command_RemoveNode, *commandv1.Command_SetSessionPresence:
	default:
		w.t.Errorf("unexpected command %T", c.Op)
	}
	items := c.GetExpireSessions().GetItems()
	if len(items) > maxExpiries {
		w.t.Errorf("%d sessions in one command", len(items))
	}
	for _, item := range items {
		if item.SeenModifyRevision == 0 {
			w.t.Errorf("session %s expired without a revision", item.SessionId)
		}
	}
}

func (w *fakeReplicator) Propose(ctx context.Context, cmds ...*commandv1.Command) ([]*commandv1.Result, error) {
	w.mu.Lock()
	f := none
	for _, c := range cmds {
		w.checkRules(c)
		w.proposed = append(w.proposed, c)
		if w.onPropose != nil {
			f = max(f, w.onPropose(c))
		}
		for _, id := range affectedIDs(c) {
			if w.inFlight[id] {
				w.t.Errorf("two commands for %s are in flight", id)
			}
			w.inFlight[id] = true
		}
	}
	defer func() {
		defer w.mu.Unlock()
		for _, c := range cmds {
			for _, id := range affectedIDs(c) {
				delete(w.inFlight, id)
			}
		}
	}()
	switch f {
	case lost:
		return nil, errUnknownOutcome
	case hang:
		w.mu.Unlock()
		<-ctx.Done()
		w.mu.Lock()
		return nil, ctx.Err()
	case lostResponse:
		w.applyLocked(cmds)
		return nil, errUnknownOutcome
	default:
		return w.applyLocked(cmds), nil
	}
}

func (w *fakeReplicator) Root() *fsm.Root {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.onRoot != nil {
		w.onRoot(string(debug.Stack()))
	}
	return w.m.Root()
}

func (w *fakeReplicator) Watch(after uint64) *fsm.Cursor { return w.m.Watch(after) }

func (w *fakeReplicator) ConfirmLeader(ctx context.Context) error {
	w.mu.Lock()
	f := w.onConfirm
	w.mu.Unlock()
	if f == nil {
		return ctx.Err()
	}
	return f()
}

// withLock runs f under the lock, so that hooks can change while actors run.
func (w *fakeReplicator) withLock(f func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	f()
}

// countProposed counts the proposed commands that match f.
func (w *fakeReplicator) countProposed(f func(*commandv1.Command) bool) (n int) {
	w.mu.Lock()
	defer w.mu.Unlock()
	for _, c := range w.proposed {
		if f(c) {
			n++
		}
	}
	return n
}

func isSet(c *commandv1.Command) bool    { return c.GetSetIntercept() != nil }
func isExpire(c *commandv1.Command) bool { return c.GetExpireSessions() != nil }

// addAgent creates an agent session for workload default/web.
func (w *fakeReplicator) addAgent(pod string, gen commandv1.Generation) string {
	w.t.Helper()
	id := w.must(arriveAgent(pod, 8022)).GetSession().GetId()
	if gen == legacy {
		w.must(&commandv1.Command{Op: &commandv1.Command_SetGeneration{
			SetGeneration: &commandv1.SetGeneration{SessionId: id, Generation: legacy},
		}})
	}
	return id
}

func arriveAgent(pod string, port int32) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_ArriveAgent{ArriveAgent: &commandv1.ArriveAgent{
		Info: &commandv1.AgentInfo{
			Name: "web", Namespace: "default", Product: "traffic-agent", Version: "2.30.0",
			PodName: pod, PodUid: pod, PodIp: "10.0.0.1", ApiPort: port,
			Mechanisms: []*commandv1.AgentInfo_Mechanism{{Name: "tcp", Product: "traffic-agent", Version: "2.30.0"}},
		},
	}}}
}

func (w *fakeReplicator) addClient(id string) string {
	w.t.Helper()
	w.must(arriveClient(id))
	return id
}

func arriveClient(id string) *commandv1.Command {
	return &commandv1.Command{StampedId: id, Op: &commandv1.Command_ArriveClient{
		ArriveClient: &commandv1.ArriveClient{Info: &commandv1.ClientInfo{
			Name: "ann@laptop", InstallId: "i", Product: "telepresence", Version: "2.30.0",
		}},
	}}
}

// addIntercept creates an intercept of default/web with a unique header filter, to
// avoid conflicts.
func (w *fakeReplicator) addIntercept(client, name string, lease time.Duration) string {
	w.t.Helper()
	return w.must(createIntercept(client, name, lease)).GetIntercept().GetId()
}

func createIntercept(client, name string, lease time.Duration) *commandv1.Command {
	return &commandv1.Command{Op: &commandv1.Command_CreateIntercept{
		CreateIntercept: &commandv1.CreateIntercept{
			SessionId: client, Lease: int64(lease),
			Spec: &commandv1.InterceptSpec{
				Name: name, Client: "ann@laptop", Workload: "web", Namespace: "default",
				Mechanism: "tcp", TargetHost: "127.0.0.1", TargetPort: 8080,
				HeaderFilters: map[string]string{"x-who": client + "-" + name},
			},
		},
	}}
}

// review approves an intercept on behalf of an agent.
func (w *fakeReplicator) review(agent, id string) {
	w.t.Helper()
	w.must(&commandv1.Command{Op: &commandv1.Command_ReviewIntercept{
		ReviewIntercept: &commandv1.ReviewIntercept{Review: &commandv1.Review{
			SessionId: agent, Id: id, Disposition: dispActive, PodIp: "10.0.0.1",
		}},
	}})
}

func (w *fakeReplicator) depart(session string) {
	w.t.Helper()
	w.must(&commandv1.Command{Op: &commandv1.Command_Depart{Depart: &commandv1.Depart{SessionId: session}}})
}

func (w *fakeReplicator) hasSession(id string) bool {
	_, ok := w.m.Root().Session(id)
	return ok
}

// wantSession checks whether a session exists.
func (w *fakeReplicator) wantSession(id string, want bool, when string) {
	w.t.Helper()
	if got := w.hasSession(id); got != want {
		w.t.Fatalf("%s: session %s present = %v, want %v", when, id, got, want)
	}
}

// wantIntercept checks an intercept's disposition and owner state.
func (w *fakeReplicator) wantIntercept(id string, d commandv1.Disposition, o commandv1.OwnerState, when string) {
	w.t.Helper()
	row, ok := w.m.Root().Intercept(id)
	if !ok {
		w.t.Fatalf("%s: intercept %s is gone", when, id)
	}
	if row.Disposition != d || row.OwnerState != o {
		w.t.Fatalf("%s: intercept %s is %v, owner %v; want %v, %v", when, id, row.Disposition, row.OwnerState, d, o)
	}
}

// A fixture runs a Leader on a fakeReplicator in a synctest bubble.
type fixture struct {
	*fakeReplicator
	sys    *actor.System
	leader *Leader
	limits Limits
	// escalated receives the errors passed to OnEscalate.
	escalated chan error
}

// withFixture runs f in a synctest bubble. f must call start, which lets it create
// rows first.
func withFixture(t *testing.T, f func(t *testing.T, s *fixture)) {
	t.Helper()
	withFixtureOptions(t, fsm.Options{}, f)
}

func withFixtureOptions(t *testing.T, o fsm.Options, f func(t *testing.T, s *fixture)) {
	t.Helper()
	synctest.Test(t, func(t *testing.T) {
		s := newFixture(t, o)
		t.Cleanup(s.close)
		f(t, s)
	})
}

// newFixture returns a fixture, which must be closed in the same bubble.
func newFixture(t reporter, o fsm.Options) *fixture {
	return &fixture{
		fakeReplicator: newFakeReplicator(t, o), sys: actor.NewSystem(actor.Options{}), limits: DefaultLimits(),
		escalated: make(chan error, 4),
	}
}

func (s *fixture) close() {
	s.stop()
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := s.sys.Shutdown(ctx); err != nil {
		s.t.Errorf("%v", err)
	}
}

// start starts a leader for the current term.
func (s *fixture) start() {
	s.t.Helper()
	l, err := StartLeader(context.Background(), s.sys, Config{
		Term: s.term, Replicator: s.fakeReplicator, Limits: s.limits,
		OnEscalate: func(err error) { s.escalated <- err },
	})
	if err != nil {
		s.t.Fatalf("%v", err)
	}
	s.leader = l
	synctest.Wait()
}

func (s *fixture) stop() {
	s.t.Helper()
	if s.leader == nil {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	if err := s.leader.Stop(ctx); err != nil {
		s.t.Errorf("%v", err)
	}
	s.leader = nil
}

// failover replaces the leader with one of the next term.
func (s *fixture) failover() {
	s.t.Helper()
	s.stop()
	s.withLock(func() { s.term++ })
	s.start()
}

// advance moves virtual time forward and waits for the actors to go idle.
func (s *fixture) advance(d time.Duration) {
	time.Sleep(d)
	synctest.Wait()
}

// attach reports the streams of a session at a server.
func (s *fixture) attach(server, session string, dial, watch int) {
	s.leader.SetAttachments(server, server+"-boot", false, []Attachment{{
		SessionID: session, DialStreams: dial, WatchStreams: watch,
	}})
	synctest.Wait()
}

// endedByPeer reports that the peer ended its last stream at a server.
func (s *fixture) endedByPeer(server, session string) {
	s.leader.SetAttachments(server, server+"-boot", false, []Attachment{{SessionID: session, EndedByPeer: true}})
	synctest.Wait()
}

func sessionName(i int) string { return fmt.Sprintf("s-%06d", i) }
