package carrierapi

import (
	"context"
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/cluster/authz"
	"trivet/cluster/catalog"
	"trivet/cluster/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/ticket"
	"trivet/proto/telepresence/manager"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	// maxGrantedPods bounds a response. A client needs one pod and a few alternatives.
	maxGrantedPods = 64
	// maxGrantedPorts keeps a pod grant within the size limit of a ticket.
	maxGrantedPorts = 32
)

// portPattern matches a port number or name.
var portPattern = regexp.MustCompile(`^[\w.-]{1,63}$`)

// WatchPodGrants streams pod grants for as long as the caller may connect to the workload.
func (s *Service) WatchPodGrants(req *carrierv1.WatchPodGrantsRequest, stream grpc.ServerStreamingServer[carrierv1.WatchPodGrantsResponse]) error {
	ctx, w := stream.Context(), req.GetWorkload()
	caller := authz.Caller(ctx).String()
	root, err := s.admitWatch(ctx, caller, req)
	if err != nil {
		return err
	}
	cursor := s.cfg.Core.WatchFrom(root)
	renew := time.NewTicker(ticket.TTL / 6)
	defer renew.Stop()
	changes := s.cfg.Catalog.Watch(catalog.Topic{Namespace: w.GetNamespace()})
	defer changes.Close()
	var sent *carrierv1.WatchPodGrantsResponse
	d := s.findDestination(w, req.GetPorts())
	for due := true; ; {
		if err := checkPolicy(root, caller, d.workload); err != nil {
			return err
		}
		if next := d.toResponse(); due || !proto.Equal(next, sent) {
			resp, err := s.mintPodGrants(caller, d)
			if err != nil {
				return err
			}
			if err := stream.Send(resp); err != nil {
				return err
			}
			sent, due = next, false
		}
		select {
		case <-cursor.Wait():
		case <-changes.Changed():
			changes.Take()
			d = s.findDestination(w, req.GetPorts())
		case <-renew.C:
			due = true
		case <-ctx.Done():
			return ctx.Err()
		case <-s.cfg.Stopping:
			return errs.New(codes.Unavailable, "SERVER_STOPPING", "this server is shutting down").WithHint("reconnect to another server")
		}
		root = cursor.Next().Root
	}
}

// admitWatch validates, authorizes and audits req, and returns the state that allowed it.
func (s *Service) admitWatch(ctx context.Context, caller string, req *carrierv1.WatchPodGrantsRequest) (*fsm.Root, error) {
	w, ports := req.GetWorkload(), req.GetPorts()
	subject := w.GetNamespace() + "/" + w.GetName()
	if w.GetNamespace() == "" || w.GetName() == "" || len(subject) > ticket.MaxString {
		return nil, errs.New(codes.InvalidArgument, "INVALID_ARGUMENT", "invalid workload %.100q", subject)
	}
	if n := len(ports); n == 0 || n > maxGrantedPorts {
		return nil, errs.New(codes.InvalidArgument, "INVALID_ARGUMENT", "%d ports requested; must be 1 to %d", n, maxGrantedPorts)
	}
	for _, port := range ports {
		if !portPattern.MatchString(port) {
			return nil, errs.New(codes.InvalidArgument, "INVALID_ARGUMENT", "invalid port %.100q", port)
		}
	}
	root, err := s.cfg.Core.Read(ctx, engine.Linearizable, 0)
	if err != nil {
		return nil, err
	}
	record := &commandv1.RecordAudit{
		Class: commandv1.AuditClass_AUDIT_CLASS_ACTION, Action: "workload.port-forward", Subject: subject, Detail: "ports " + strings.Join(ports, " "),
	}
	// The last known pods keep a port-forward going without the API server.
	if s.findDestination(w, nil).err != nil {
		if err := s.cfg.Catalog.Ready(ctx); err != nil {
			return nil, err
		}
	}
	denial := checkPolicy(root, caller, s.findDestination(w, nil).workload)
	if denial != nil {
		record.Action = "workload.port-forward.denied"
	}
	if _, err := s.cfg.Core.Propose(ctx, caller, nil, &commandv1.Command{Op: &commandv1.Command_RecordAudit{RecordAudit: record}}); err != nil {
		return nil, err
	}
	return root, denial
}

// mintPodGrants returns grants for the pods of d.
func (s *Service) mintPodGrants(caller string, d destination) (*carrierv1.WatchPodGrantsResponse, error) {
	if err := s.checkLeader(); err != nil {
		return nil, err
	}
	now, w := time.Now(), d.workload
	keys := s.cfg.Keys(now)
	resp := d.toResponse()
	for _, pod := range resp.GetPods() {
		grant := ticket.MintPodGrant(keys.GrantKeys(pod.GetNode())[0], ticket.PodGrant{
			Node: pod.GetNode(), Client: caller, Namespace: w.GetNamespace(), Workload: w.GetName(), PodUID: pod.GetUid(),
			Ports: slices.Sorted(maps.Values(pod.GetPorts())), Expires: now.Add(ticket.TTL + ticket.ClockSkew),
		})
		if grant == nil {
			return nil, errs.New(codes.InvalidArgument, "TOO_LARGE", "grant for pod %s is too large", pod.GetName()).WithHint("forward fewer ports")
		}
		pod.Grant = grant
	}
	return resp, nil
}

// CheckPodAccess reports which users may still connect to their workloads.
func (s *Service) CheckPodAccess(_ context.Context, req *carrierv1.CheckPodAccessRequest) (*carrierv1.CheckPodAccessResponse, error) {
	if err := s.checkLeader(); err != nil {
		return nil, err
	}
	root := s.cfg.Core.Root()
	resp := new(carrierv1.CheckPodAccessResponse)
	for _, a := range req.GetAccesses() {
		identity, _ := root.Identity(a.GetClient())
		resp.Allowed = append(resp.Allowed, !identity.GetDenied() && checkPolicy(root, a.GetClient(), a.GetWorkload()) == nil)
	}
	return resp, nil
}

// workloadTickets issues tickets for a carrier to one node of a workload. Their grant
// names no session, so the carrier is of no use without a pod grant.
func (s *Service) workloadTickets(m minter, req *carrierv1.GetRelayTicketsRequest) (*carrierv1.GetRelayTicketsResponse, error) {
	root, w, nodes := s.cfg.Core.Root(), req.GetWorkload(), req.GetNodes()
	if len(nodes) != 1 {
		return nil, errs.New(codes.InvalidArgument, "INVALID_ARGUMENT", "tickets requested for %d nodes; must be 1", len(nodes))
	}
	d := s.findDestination(w, nil)
	if err := checkPolicy(root, m.caller.String(), d.workload); err != nil {
		return nil, err
	}
	if !slices.ContainsFunc(d.pods, func(p *carrierv1.GrantedPod) bool { return p.GetNode() == nodes[0] }) {
		return nil, errs.New(codes.NotFound, "POD_NOT_FOUND", "workload %s/%s has no pod on node %s", w.GetNamespace(), w.GetName(), nodes[0])
	}
	return m.mintTunnelTickets(root, nodes, nil), nil
}

// checkPolicy returns an error unless identity may connect to the pods of w. Like
// stealing, a connection can affect the application, so it needs the same permission.
func checkPolicy(root *fsm.Root, identity string, w *carrierv1.Workload) error {
	switch p, ok := root.PolicyFor(identity, &manager.InterceptSpec{Namespace: w.GetNamespace(), Agent: w.GetName()}); {
	case !ok:
		return errs.New(codes.PermissionDenied, fsm.ReasonPolicyNoMatch, "no policy allows connections to %s/%s", w.GetNamespace(), w.GetName()).
			WithHint("ask an operator to add a policy")
	case p != nil && !p.GetAllowSteal():
		return errs.New(codes.PermissionDenied, fsm.ReasonPolicyDenied, "policy %q does not allow connections to %s/%s", p.GetName(), w.GetNamespace(), w.GetName()).
			WithHint("ask an operator for a policy that allows stealing traffic")
	}
	return nil
}
