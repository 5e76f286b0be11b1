//go:build linux

package carrierapi

import (
	"cmp"
	"context"
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/audit"
	"trivet/cluster/auth/grants"
	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/dns"
	"trivet/cluster/egress"
	"trivet/internal/auth/ticket"
	"trivet/internal/config/settings"
	"trivet/internal/errs"
	"trivet/internal/kube/kubeapi"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/tunnel/carrier"
)

// AdmitPodStream decides a stream that a client has opened to the calling node.
func (s *Service) AdmitPodStream(ctx context.Context, req *carrierv1.AdmitPodStreamRequest) (*carrierv1.AdmitPodStreamResponse, error) {
	provisional := !s.cfg.HasLeader()
	if err := s.checkState(); err != nil {
		return nil, err
	}
	now, stream, node := time.Now(), req.GetStream(), roles.Caller(ctx).Name
	keys, verb := s.cfg.Keys(now), carrier.VerbOf(stream)
	g, err := ticket.VerifyPodGrant(keys.GrantKeys(node), stream.GetGrant(), time.Time{}) // the expiry is checked below
	if err != nil || g.Node != node || !keys.VerifySeal(g, req.GetUser()) || !slices.Contains(g.Verbs, verb) {
		return nil, errs.Errorf(codes.PermissionDenied, "invalid pod grant")
	}
	if !now.Before(g.Expires) {
		// The node has just accepted the grant, so this server's clock may be the wrong one. This
		// code makes the node ask another server.
		return nil, errs.Errorf(codes.Unavailable, "access to the pod has expired by the server's clock, but not by the node's").
			WithHint("check the clocks with `trivet doctor`")
	}
	resp, err := s.admit(ctx, g, req)
	if err != nil {
		return nil, err
	}
	resp.Provisional = provisional
	return resp, nil
}

// admit decides a stream whose grant is valid.
func (s *Service) admit(
	ctx context.Context, g ticket.PodGrant, req *carrierv1.AdmitPodStreamRequest,
) (*carrierv1.AdmitPodStreamResponse, error) {
	stream, sub := req.GetStream(), grants.Subject{Identity: g.Client, User: kubeapi.User(req.GetUser())}
	verb := carrier.VerbOf(stream)
	needed := grants.Request{Namespace: g.Namespace, Workload: g.Workload, Verb: grants.Verb(verb)}
	if err := s.cfg.Access.Require(ctx, sub, needed); err != nil {
		return nil, err
	}
	switch {
	case stream.GetDial() != nil:
		return s.admitDial(ctx, sub, g, stream.GetDial())
	case stream.GetLookup() != nil:
		return s.admitLookup(ctx, sub, g, stream.GetLookup(), req.GetNames())
	}
	return s.admitContainer(ctx, sub, g, stream)
}

func (s *Service) admitDial(
	ctx context.Context, sub grants.Subject, g ticket.PodGrant, dial *carrierv1.PodDial,
) (*carrierv1.AdmitPodStreamResponse, error) {
	to, err := parseDialAddress(dial.GetAddress())
	if err != nil {
		return nil, err
	}
	from := egress.Workload{Namespace: g.Namespace, Name: g.Workload}
	if len(s.pods.Namespaces(to.Addr())) == 0 && !to.Addr().IsLoopback() {
		// Only a current catalog can tell that an address has no owner.
		if err := s.cfg.Catalog.Ready(ctx); err != nil {
			return nil, err
		}
	}
	n := s.cfg.Network()
	anyOf, owned := s.pods.Requirements(n, from, to)
	// Addresses share a subject by subnet, so that a scan does not flood the log.
	record := audit.Event{
		Action:  "workload.connect",
		Subject: catalog.SubnetOf(to.Addr()).String(),
		Detail:  fmt.Sprintf("to %s from %s", to, from),
	}
	for _, w := range anyOf {
		if owned || to.Addr().IsLoopback() {
			record.Subject = w.String()
		}
		resp := &carrierv1.AdmitPodStreamResponse{Destination: &carrierv1.Workload{Namespace: w.Namespace, Name: w.Name}}
		if err := s.cfg.Access.Check(ctx, sub, toRequest(resp.GetDestination(), string(grants.Connect))); grants.IsDenied(err) {
			continue
		} else if err != nil {
			return nil, err
		}
		if !owned && w == from {
			resp.Destination = nil
		}
		s.cfg.Access.Audit(sub, record)
		return resp, nil
	}
	return nil, s.refuseDial(sub, record, n, to)
}

// parseDialAddress parses an IP address without a zone, and a port.
func parseDialAddress(address string) (netip.AddrPort, error) {
	to, err := netip.ParseAddrPort(address)
	if err != nil || to.Addr().Zone() != "" {
		return netip.AddrPort{}, errs.Errorf(codes.InvalidArgument, "invalid address %.100q", address)
	}
	return to, nil
}

// refuseDial audits the denial of a connection and returns the error for the client. The error is the same
// for a foreign pod and an unused address.
func (s *Service) refuseDial(sub grants.Subject, record audit.Event, n egress.Network, to netip.AddrPort) error {
	record.Outcome, record.Reason = audit.Denied, "OUTBOUND_NOT_ALLOWED"
	s.cfg.Access.Audit(sub, record)
	var cause string
	if n.NoOutbound {
		cause = ", because an operator has set noOutbound"
	}
	return errs.New(codes.PermissionDenied, record.Reason, "outbound connections to %s are not allowed%s", to, cause)
}

// isStillRouted reports whether n allows an open connection.
func (s *Service) isStillRouted(ctx context.Context, a *carrierv1.Access, n egress.Network) bool {
	to, _ := netip.ParseAddrPort(a.GetDestination()) // an invalid address is blocked
	if !a.GetExternal() {
		// The destination's workload has its own lease, which may outlast the pod or Service.
		return !n.Blocks(to)
	}
	sub := grants.Subject{Identity: a.GetClient(), User: kubeapi.User(a.GetUser())}
	anyOf, _ := s.pods.Requirements(n, egress.Workload{Namespace: a.GetWorkload().GetNamespace(), Name: a.GetWorkload().GetName()}, to)
	return slices.ContainsFunc(anyOf, func(w egress.Workload) bool {
		needed := grants.Request{Namespace: w.Namespace, Workload: w.Name, Verb: grants.Connect}
		return !grants.IsDenied(s.cfg.Access.Check(ctx, sub, needed))
	})
}

func (s *Service) admitLookup(
	ctx context.Context, sub grants.Subject, g ticket.PodGrant, lookup *carrierv1.PodLookup, names []string,
) (*carrierv1.AdmitPodStreamResponse, error) {
	visible, err := s.cfg.Access.Visible(ctx, sub)
	if err != nil {
		return nil, err
	}
	scope := dns.Scope{
		Namespace: g.Namespace, Domain: s.cfg.Network().Domain(),
		Visible: func(namespace string) bool { return namespace == g.Namespace || visible(namespace) },
	}
	if _, kubernetes := s.cfg.Catalog.(catalog.Authority); !kubernetes {
		scope.Workload = func(namespace, name string) []netip.Addr {
			if !scope.Visible(namespace) {
				return nil
			}
			return catalog.Addresses(s.cfg.Catalog, namespace, name)
		}
	}
	resp := &carrierv1.AdmitPodStreamResponse{Addresses: toStrings(scope.WorkloadAddrs(lookup.GetName()))}
	for _, name := range names {
		inScope := lookup.GetExternal() || strings.HasSuffix(strings.ToLower(name), "."+scope.Domain)
		if inScope && !scope.Hides(name) {
			resp.Names = append(resp.Names, name)
		}
	}
	return resp, nil
}

// admitContainer audits access to the environment or the files of a container.
func (s *Service) admitContainer(
	ctx context.Context, sub grants.Subject, g ticket.PodGrant, stream *carrierv1.PodStream,
) (*carrierv1.AdmitPodStreamResponse, error) {
	placements := s.cfg.Catalog.PodsOn(g.Node)
	i := slices.IndexFunc(placements, func(p catalog.Placement) bool { return p.Pod.GetUid() == g.PodUID && p.Namespace == g.Namespace })
	if i < 0 {
		return nil, cmp.Or[error](s.cfg.Catalog.Ready(ctx), errs.Errorf(codes.NotFound, "the pod is no longer on node %s", g.Node))
	}
	pod, resp := placements[i].Pod, new(carrierv1.AdmitPodStreamResponse)
	if len(pod.GetSpec()) > 0 {
		resp.Spec = new(nodev1.PodSpec)
		if err := proto.Unmarshal(pod.GetSpec(), resp.GetSpec()); err != nil {
			return nil, fmt.Errorf("decode the specification of pod %s: %w", pod.GetName(), err)
		}
	}
	root := s.cfg.Core.Root()
	excluded, _ := root.Config(settings.KeyExcludedEnvironment)
	resp.ExcludedVariables = settings.Excluded(excluded.GetValue())
	resp.WithheldVariables = root.PolicyFor(sub.Identity, g.Namespace, g.Workload).GetWithheldEnvironment()
	s.cfg.Access.Audit(sub, audit.Event{
		Action:  "workload." + carrier.VerbOf(stream),
		Subject: g.Namespace + "/" + g.Workload,
		Detail:  "pod " + pod.GetName(),
	})
	return resp, nil
}

func toStrings[T fmt.Stringer](values []T) (out []string) {
	for _, v := range values {
		out = append(out, v.String())
	}
	return out
}
