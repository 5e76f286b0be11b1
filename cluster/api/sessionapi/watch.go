//go:build linux

package sessionapi

import (
	"cmp"
	"context"
	"errors"
	"io"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/sessions"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
	sessionv1 "trivet/proto/trivet/session/v1"
)

const (
	// maxNodes bounds the tickets and the carriers of one session.
	maxNodes = 256
	// retryInterval is the time between checks of facts that the replicated state does not show:
	// whether there is a leader again, whether agents can still be expected, and which
	// workloads are behind a Service.
	retryInterval = time.Second
	// environmentsTimeout bounds the access reviews for one state, so that a session with many
	// intercepts still gets it while Kubernetes does not answer.
	environmentsTimeout = 30 * time.Second
)

type watchStream = grpc.BidiStreamingServer[sessionv1.WatchSessionRequest, sessionv1.SessionState]

// WatchSession streams the state of a session, and marks its owner as present meanwhile.
func (s *Service) WatchSession(stream watchStream) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	first, err := stream.Recv()
	switch {
	case errors.Is(err, io.EOF):
		return invalid("the stream must begin with a request")
	case err != nil:
		return err
	}
	// The client takes an intercept that is missing from the first state for deleted.
	if _, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0); err != nil {
		return err
	}
	sess, err := s.cfg.Sessions.Get(ctx, first.GetSessionId(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if err != nil {
		return err
	}
	// The handler's return ends both Recv and ctx.
	go func() {
		defer panics.Recover(cancel)
		cancel(s.receive(ctx, stream, sess.GetId(), first))
	}()

	w := &watch{s: s, stream: stream, session: sess, known: make(map[string]*commandv1.InterceptRow)}
	for _, name := range first.GetIntercepts() {
		w.known[name] = nil
	}
	return w.run(ctx)
}

// receive applies req and the client's further requests, until the stream fails or ctx is done.
func (s *Service) receive(ctx context.Context, stream watchStream, session string, req *sessionv1.WatchSessionRequest) (err error) {
	// A client that cannot take traffic still needs its session.
	defer s.cfg.Registry.OpenWatch(session)(false)
	leave := func(bool) {}
	defer func() { leave(false) }()
	for present := false; err == nil; req, err = stream.Recv() {
		switch {
		case present && req.GetAway():
			leave(false)
		case !present && !req.GetAway():
			leave = s.cfg.Registry.OpenOwner(session)
		}
		present = !req.GetAway()
		s.cfg.Sessions.Heartbeat(ctx, session)
	}
	if errors.Is(err, io.EOF) {
		<-ctx.Done() // the client has nothing more to say, but is still listening
	}
	return err
}

// A watch sends the state of one session.
type watch struct {
	s       *Service
	stream  watchStream
	session *commandv1.SessionRow
	// known holds, by name, the intercepts whose end the client must be told of. The row is
	// nil for one that only the client has named.
	known map[string]*commandv1.InterceptRow
	// sent holds the intercepts of the previous state, and is nil before the first.
	sent *sessionv1.SessionState
	// environments holds the environments of the previous state. A change replaces the row.
	environments map[*commandv1.InterceptRow]environment
	// refusals holds the workloads that intercepts do not cover, by ID and workload.
	refusals map[string]map[string]refusal
	// workloads holds all workloads of the previous state's intercepts.
	workloads map[catalog.Key]bool
	// peers are the nodes of the latest tickets, which are due again at renewAt.
	peers   []peer
	renewAt time.Time
}

// A peer is a node as a ticket describes it.
type peer struct{ name, identity, address string }

func (w *watch) run(ctx context.Context) error {
	root := w.s.cfg.Core.Root()
	cursor, epoch := w.s.cfg.Core.WatchFrom(root), root.Epoch()
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		due := false
		select {
		case <-timer.C:
			due = true
		case <-cursor.Wait():
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-w.s.cfg.Stopping:
			return errs.Errorf(codes.Unavailable, "this server is shutting down").WithHint("reconnect to another server")
		}
		batch := cursor.Next()
		root = batch.Root
		if changed := w.observe(batch); !changed && !due {
			continue
		}
		if err := w.checkResumable(root, epoch); err != nil {
			return err
		}
		// The state must not call an intercept active that lacks the new workloads.
		if w.coverServices(ctx, root) && w.catchUp(ctx) == nil {
			timer.Reset(0)
			continue
		}
		next, err := w.send(ctx, root)
		if err != nil {
			return err
		}
		timer.Stop()
		if next > 0 {
			timer.Reset(next)
		}
	}
}

// checkResumable returns an error if a watch that began in epoch cannot continue at root.
func (w *watch) checkResumable(root *fsm.Root, epoch uint64) error {
	if root.Epoch() != epoch {
		// Revisions from before a restore are not comparable.
		return errs.Errorf(codes.Unavailable, "the cluster was restored from a snapshot").WithHint("start the watch again")
	}
	if _, ok := root.Session(w.session.GetId()); !ok {
		return sessions.NotFound(w.session.GetId())
	}
	return nil
}

// catchUp waits until the local state has every committed change.
func (w *watch) catchUp(ctx context.Context) error {
	_, err := w.s.cfg.Core.Read(ctx, engine.Linearizable, 0)
	return err
}

// observe reports whether batch can change the session's state. It also notes intercepts
// that are deleted before a state could list them.
func (w *watch) observe(batch fsm.Batch) bool {
	changed := batch.Resync
	for _, e := range batch.Events {
		switch row := cmp.Or(e.New, e.Old).(type) {
		case *commandv1.InterceptRow:
			own := row.GetSessionId() == w.session.GetId()
			changed = changed || own || w.mayPrecede(row)
			if own && row.GetParent() == "" {
				w.known[row.GetSpec().GetName()] = row
			}
		case *commandv1.SessionRow:
			changed = changed || row.GetId() == w.session.GetId() || w.covers(row.GetAgent().GetNamespace(), row.GetAgent().GetName())
		case *commandv1.WorkloadRow:
			changed = changed || w.covers(row.GetNamespace(), row.GetName())
		case *commandv1.KeyRow, *commandv1.ServerRow:
			// The tickets may name the wrong relays, or be signed with a retired key.
			w.renewAt = time.Time{}
			changed = changed || len(w.peers) > 0
		case *commandv1.NodeRow:
			changed = changed || w.mayChangePeers(e)
		}
	}
	return changed
}

// mayChangePeers reports whether e, which is about a node, can change the session's tickets.
func (w *watch) mayChangePeers(e fsm.Event) bool {
	before, _ := e.Old.(*commandv1.NodeRow)
	return before.GetDrain().GetComplete() || slices.ContainsFunc(w.peers, func(p peer) bool { return p.name == e.Key })
}

// covers reports whether the previous state has an intercept of a workload.
func (w *watch) covers(namespace, workload string) bool {
	return w.workloads[catalog.Key{Namespace: namespace, Name: workload}]
}

// mayPrecede reports whether row can take precedence over an intercept in the previous state.
func (w *watch) mayPrecede(row *commandv1.InterceptRow) bool {
	if !w.covers(row.GetSpec().GetNamespace(), row.GetSpec().GetWorkload()) {
		return false
	}
	return slices.ContainsFunc(w.sent.GetIntercepts(), func(i *sessionv1.Intercept) bool {
		return i.GetApiPort() != 0 && i.GetNamespace() == row.GetSpec().GetNamespace() && i.GetWorkload() == row.GetSpec().GetWorkload()
	})
}

// send sends the state at root unless the client has it. It returns the time after which
// it must be called again even if nothing changes, or 0.
func (w *watch) send(ctx context.Context, root *fsm.Root) (next time.Duration, err error) {
	var rows []*commandv1.InterceptRow
	all := slices.Collect(root.InterceptsOf(w.session.GetId()))
	w.workloads = make(map[catalog.Key]bool)
	for _, row := range all {
		w.workloads[catalog.Key{Namespace: row.GetSpec().GetNamespace(), Name: row.GetSpec().GetWorkload()}] = true
		if row.GetParent() == "" {
			rows = append(rows, row)
		}
	}
	peers, complete := listPeers(root, all)
	current := new(sessionv1.SessionState)
	previous := w.environments
	w.environments = make(map[*commandv1.InterceptRow]environment, len(rows))
	envCtx, cancel := context.WithTimeout(ctx, environmentsTimeout)
	defer cancel()
	for _, row := range rows {
		// Only a changed row is checked again, so that tickets never wait for Kubernetes.
		env, ok := previous[row]
		if !ok {
			env = w.s.readEnvironment(envCtx, row)
		}
		w.environments[row] = env
		described := w.s.describe(ctx, root, row, env, w.listUncovered(row.GetId()))
		if !complete {
			described.Warnings = appendProblem(described.Warnings, errs.New(codes.ResourceExhausted, "TOO_LARGE",
				"a session reaches at most %d nodes; traffic on the others goes to the application", maxNodes))
		}
		current.Intercepts = append(current.Intercepts, described)
		delete(w.known, described.GetName())
	}

	state := &sessionv1.SessionState{Revision: root.Revision(), Intercepts: slices.Clone(current.GetIntercepts())}
	for name, last := range w.known {
		state.Intercepts = append(state.Intercepts, describeEnded(root, w.session, name, last))
	}
	slices.SortFunc(state.Intercepts, func(a, b *sessionv1.Intercept) int { return strings.Compare(a.GetName(), b.GetName()) })
	clear(w.known)
	for _, row := range rows {
		w.known[row.GetSpec().GetName()] = row
	}

	state.Tickets, next = w.renewTickets(ctx, peers)
	followsService := func(row *commandv1.InterceptRow) bool { return row.GetSpec().GetWholeService() }
	// These depend on the clock or the catalog, whose changes produce no event.
	if slices.ContainsFunc(rows, lacksAgents) || slices.ContainsFunc(rows, followsService) {
		next = retryInterval
	}
	// An end is reported once and is not part of current, so the comparison cannot see it.
	anyEnded := len(state.GetIntercepts()) > len(rows)
	if state.GetTickets() == nil && !anyEnded && proto.Equal(current, w.sent) {
		return next, nil
	}
	w.sent = current
	return next, w.stream.Send(state)
}

// renewTickets returns new tickets if the client needs them, and the time until the next
// are due, or 0 for never.
func (w *watch) renewTickets(ctx context.Context, peers []peer) (*carrierv1.GetRelayTicketsResponse, time.Duration) {
	if slices.Equal(peers, w.peers) {
		if len(peers) == 0 {
			return nil, 0
		}
		if left := time.Until(w.renewAt); left > 0 {
			return nil, left
		}
	}
	names := make([]string, len(peers))
	for i, p := range peers {
		names[i] = p.name
	}
	tickets, err := w.s.cfg.Tickets(ctx, w.session, names)
	if err != nil {
		return nil, retryInterval // the client's tickets outlast an election
	}
	// This leaves time for two more attempts before they expire.
	interval := time.Duration(tickets.GetValidFor()) / 3
	w.peers, w.renewAt = peers, time.Now().Add(interval)
	return tickets, interval
}

// listPeers returns up to maxNodes of the nodes whose pods rows intercept, sorted by name,
// and whether the list is complete.
func listPeers(root *fsm.Root, rows []*commandv1.InterceptRow) (peers []peer, complete bool) {
	nodes, seen := make(map[string]bool), make(map[*commandv1.WorkloadRow]bool)
	for _, row := range rows {
		workload := root.WorkloadOf(row.GetSpec())
		if row.GetRevoked() || seen[workload] {
			continue
		}
		seen[workload] = true
		for _, pod := range workload.GetPods() {
			// A drained node intercepts nothing, and the client would wait for one that has been switched off.
			if node, _ := root.Node(pod.GetNode()); pod.GetNode() != "" && !node.GetDrain().GetComplete() {
				nodes[pod.GetNode()] = true
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(nodes))[:min(len(nodes), maxNodes)] {
		row, _ := root.Node(name)
		peers = append(peers, peer{name: name, identity: row.GetIdentity(), address: row.GetCarrierAddress()})
	}
	return peers, len(nodes) <= maxNodes
}
