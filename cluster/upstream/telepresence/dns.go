//go:build linux

package telepresence

import (
	"context"
	"math/rand/v2"
	"net/netip"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/types/known/emptypb"

	"trivet/cluster/auth/grants"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/dns"
	"trivet/cluster/sessions"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/proto/telepresence/manager"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// agentLookupTimeout and maxAgentsQueried match the Telepresence manager.
	agentLookupTimeout = time.Second
	maxAgentsQueried   = 2
	// maxLookups limits concurrent DNS queries. Each holds an RPC and possibly a
	// socket.
	maxLookups = 2048
	// firstWithCodes is the first Telepresence version whose clients expect lookup
	// failures as an RCode rather than a gRPC status.
	firstWithCodes = "2.22.0"
)

// WatchLookupDNS streams DNS queries to a legacy Telepresence agent. It returns nil
// when the session ends.
func (s *Service) WatchLookupDNS(info *manager.SessionInfo, stream grpc.ServerStreamingServer[manager.DNSRequest]) error {
	ctx := stream.Context()
	row, err := s.session(ctx, info, commandv1.SessionKind_SESSION_KIND_AGENT)
	if err != nil {
		return err
	}
	if err := s.markLegacyAgent(ctx, row); err != nil {
		return err
	}
	detach := s.cfg.Registry.OpenWatch(row.GetId())
	defer func() { detach(s.cfg.EndedByPeer()) }()
	queries := s.cfg.Names.Open(row.GetId())
	defer queries.Close()
	root := s.cfg.Core.Root()
	cur := s.cfg.Core.WatchFrom(root)
	if err := stream.SendHeader(metadata.Pairs(engine.MetaRevision, revision(root))); err != nil {
		return err
	}
	for {
		select {
		case q := <-queries.Queries():
			if err := stream.Send(q); err != nil {
				return err
			}
		case <-cur.Wait():
			// Any change of the state may have ended the session.
			if _, ok := cur.Next().Root.Session(row.GetId()); !ok {
				return nil
			}
		case <-ctx.Done():
			return ctx.Err()
		case <-s.cfg.Stopping:
			return errStopping
		}
	}
}

// markLegacyAgent records that an agent called an RPC that only legacy Telepresence
// agents use.
func (s *Service) markLegacyAgent(ctx context.Context, row *commandv1.SessionRow) error {
	if row.GetKind() != commandv1.SessionKind_SESSION_KIND_AGENT || row.GetGeneration() == commandv1.Generation_GENERATION_LEGACY {
		return nil
	}
	_, err := s.cfg.Core.Propose(ctx, row.GetIdentity(), nil, &commandv1.Command{Op: &commandv1.Command_SetGeneration{
		SetGeneration: &commandv1.SetGeneration{SessionId: row.GetId(), Generation: commandv1.Generation_GENERATION_LEGACY},
	}})
	return err
}

// AgentLookupDNSResponse accepts an agent's DNS response. Late responses are
// ignored.
func (s *Service) AgentLookupDNSResponse(ctx context.Context, resp *manager.DNSAgentResponse) (*emptypb.Empty, error) {
	if _, err := s.session(ctx, resp.GetSession(), commandv1.SessionKind_SESSION_KIND_AGENT); err != nil {
		return nil, err
	}
	s.cfg.Names.Answer(resp)
	return new(emptypb.Empty), nil
}

// LookupDNS resolves a client's query through legacy agents, falling back to this
// server's resolver.
func (s *Service) LookupDNS(ctx context.Context, req *manager.DNSRequest) (*manager.DNSResponse, error) {
	sess, err := s.session(ctx, req.GetSession(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if err != nil {
		return nil, err
	}
	if !dns.ValidName(req.GetName()) || req.GetType() > 1<<16-1 {
		return nil, errs.Errorf(codes.InvalidArgument, "invalid DNS query: name %q, type %d", req.GetName(), req.GetType()).
			WithHint("use a fully qualified name that ends with a dot")
	}
	done, err := s.acquireLookup(ctx)
	if err != nil {
		return nil, err
	}
	defer done()
	root := s.cfg.Core.Root()
	scope, err := s.scope(ctx, sessions.Subject(ctx, sess), sess)
	if err != nil {
		return nil, err
	}
	if out := s.queryAgents(ctx, root, sess, scope, req); out != nil {
		return out, nil
	}
	out, err := s.cfg.Resolver.Query(ctx, scope, req.GetName(), uint16(req.GetType()))
	if err == nil {
		return out, nil
	}
	code, failure := dns.Failure(err)
	if atLeast(sess.GetClient().GetVersion(), firstWithCodes) {
		return &manager.DNSResponse{RCode: code}, nil
	}
	return nil, failure
}

// Lookup returns the addresses of a name, or none if it does not exist. It does not
// query agents; clients that use this RPC do that themselves.
func (s *Service) Lookup(ctx context.Context, req *manager.LookupRequest) (*manager.LookupResponse, error) {
	sess, err := s.session(ctx, req.GetSession(), commandv1.SessionKind_SESSION_KIND_CLIENT)
	if err != nil {
		return nil, err
	}
	switch name := req.GetName(); {
	case len(name) < 2 || name[len(name)-1] != '.':
		return nil, errs.Errorf(codes.InvalidArgument, "empty name").WithHint("use a fully qualified name that ends with a dot")
	case !dns.ValidName(name):
		return nil, errs.Errorf(codes.InvalidArgument, "invalid DNS name %q", name)
	}
	done, err := s.acquireLookup(ctx)
	if err != nil {
		return nil, err
	}
	defer done()
	scope, err := s.scope(ctx, sessions.Subject(ctx, sess), sess)
	if err != nil {
		return nil, err
	}
	ips, err := s.cfg.Resolver.Addresses(ctx, scope, req.GetName())
	if err != nil {
		_, failure := dns.Failure(err)
		return nil, failure
	}
	out := new(manager.LookupResponse)
	for _, ip := range ips {
		raw, err := ip.MarshalBinary()
		if err != nil {
			return nil, err
		}
		out.Ips = append(out.Ips, raw)
	}
	return out, nil
}

// acquireLookup reserves one of maxLookups slots until done is called.
func (s *Service) acquireLookup(ctx context.Context) (done func(), err error) {
	select {
	case s.lookups <- struct{}{}:
		return func() { <-s.lookups }, nil
	case <-time.After(agentLookupTimeout):
		s.lookupsRefused.Add(1)
		return nil, errs.Errorf(codes.Unavailable, "too many concurrent DNS lookups (limit %d)", maxLookups).
			WithHint("retry, and check the server's DNS resolver")
	case <-ctx.Done():
		return nil, ctx.Err()
	}
}

// LookupsRefused returns the number of queries rejected by the concurrency limit.
func (s *Service) LookupsRefused() uint64 { return s.lookupsRefused.Load() }

func (s *Service) scope(ctx context.Context, sub grants.Subject, sess *commandv1.SessionRow) (dns.Scope, error) {
	visible, err := s.cfg.Access.Visible(ctx, asNetworkUser(sub))
	return dns.Scope{
		Namespace: sess.GetClient().GetNamespace(), Domain: s.Network().Domain(), Visible: visible,
		Workload: func(namespace, name string) []netip.Addr {
			if !visible(namespace) {
				return nil
			}
			return catalog.Addresses(s.cfg.Catalog, namespace, name)
		},
	}, err
}

// queryAgents returns the response with the lowest RCode, or nil if no agent
// responds in time.
func (s *Service) queryAgents(
	ctx context.Context, root *fsm.Root, sess *commandv1.SessionRow, scope dns.Scope, req *manager.DNSRequest,
) *manager.DNSResponse {
	agents := agentsFor(root, sess, scope.Visible)
	if len(agents) == 0 || !scope.MayDelegate(req.GetName()) {
		return nil
	}
	rand.Shuffle(len(agents), func(i, j int) { agents[i], agents[j] = agents[j], agents[i] })
	agents = agents[:min(len(agents), maxAgentsQueried)]
	ctx, cancel := context.WithTimeout(ctx, agentLookupTimeout)
	defer cancel()
	var (
		mu   sync.Mutex
		best *manager.DNSResponse
		wg   panics.Group
	)
	for _, agent := range agents {
		wg.Go(func() {
			resp, err := s.cfg.Names.Query(ctx, agent, req)
			if err != nil || resp == nil {
				return
			}
			mu.Lock()
			defer mu.Unlock()
			if best == nil || resp.GetRCode() < best.GetRCode() {
				best = resp
			}
		})
	}
	wg.Wait()
	return best
}

// agentsFor returns the legacy agents of the workloads that a client intercepts or,
// if there are none, of its namespace.
func agentsFor(root *fsm.Root, sess *commandv1.SessionRow, visible grants.Scope) []string {
	seen := make(map[string]bool)
	var out []string
	add := func(row *commandv1.SessionRow) {
		if row.GetGeneration() == commandv1.Generation_GENERATION_LEGACY && !seen[row.GetId()] && visible(row.GetAgent().GetNamespace()) {
			seen[row.GetId()] = true
			out = append(out, row.GetId())
		}
	}
	for i := range root.InterceptsOf(sess.GetId()) {
		for a := range root.AgentsOf(i.GetSpec().GetNamespace(), i.GetSpec().GetWorkload()) {
			add(a)
		}
	}
	if ns := sess.GetClient().GetNamespace(); len(out) == 0 && ns != "" {
		for a := range root.AgentsIn(ns) {
			// An unauthenticated agent must not redirect an authenticated client.
			if !a.GetUpstream() || sess.GetUpstream() {
				add(a)
			}
		}
	}
	return out
}
