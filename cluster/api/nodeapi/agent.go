//go:build linux

package nodeapi

import (
	"context"
	"slices"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/actors"
	"trivet/cluster/auth/roles"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/nodestream"
	"trivet/cluster/sessions"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	commandv1 "trivet/proto/trivet/command/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/tunnel/upstream"
)

const (
	// agentProduct and agentVersion describe a node's agents to Telepresence clients, which
	// choose their calls by the version.
	agentProduct, agentVersion = fsm.NodeAgentProduct, "v2.29.0"
	// mountReadOnly is the Telepresence policy for a volume that clients may only read.
	mountReadOnly = 1
	// maxDialClients is the number of dial streams that an agent accepts.
	maxDialClients = 1024
)

// ServeAgent registers the agent of a pod and keeps its session alive.
func (s *Service) ServeAgent(stream grpc.BidiStreamingServer[nodev1.AgentReport, nodev1.AgentSession]) error {
	ctx, cancel := context.WithCancelCause(stream.Context())
	defer cancel(nil)
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	id, err := s.registerAgent(ctx, first)
	if err != nil {
		return err
	}
	// The environments can take a megabyte, and the stream lasts.
	first.Agent = nil
	root := s.cfg.Core.Root()
	cursor := s.cfg.Core.WatchFrom(root)
	detach := s.cfg.Registry.OpenWatch(id)
	defer func() { detach(s.cfg.EndedByPeer()) }()
	if err := stream.Send(&nodev1.AgentSession{Id: id}); err != nil {
		return err
	}
	// The handler's return ends both Recv and ctx.
	go func() {
		defer panics.Recover(cancel)
		cancel(s.receiveAgentReports(ctx, id, first, stream.Recv))
	}()
	for {
		if _, ok := root.Session(id); !ok {
			return sessions.NotFound(id)
		}
		select {
		case <-cursor.WaitFor("", fsm.ChangesSession(id)):
			root = cursor.Next().Root
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-s.cfg.Stopping:
			return nodestream.ErrStopping
		}
	}
}

// receiveAgentReports applies report and all later ones until recv fails.
func (s *Service) receiveAgentReports(
	ctx context.Context, id string, report *nodev1.AgentReport, recv func() (*nodev1.AgentReport, error),
) (err error) {
	dials := make(map[string]func(endedByPeer bool)) // by client session
	retain := func(clients []string) {
		for client, detach := range dials {
			if !slices.Contains(clients, client) {
				detach(false)
				delete(dials, client)
			}
		}
	}
	defer retain(nil)
	for ; err == nil; report, err = recv() {
		s.cfg.Sessions.Heartbeat(ctx, id)
		clients := report.GetDialClients()
		if len(clients) > maxDialClients || slices.ContainsFunc(clients, func(c string) bool { return len(c) > upstream.MaxSessionID }) {
			return errs.Errorf(codes.InvalidArgument, "the list of %d clients is too large", len(clients))
		}
		retain(clients)
		for _, client := range clients {
			if dials[client] == nil {
				dials[client] = s.cfg.Registry.OpenOwner(actors.DialStreamID(client, id))
			}
		}
	}
	return err
}

// registerAgent returns the ID of the agent's session once this server's state has it.
func (s *Service) registerAgent(ctx context.Context, report *nodev1.AgentReport) (string, error) {
	onlyResumes := report.GetAgent() == nil && report.GetSessionId() != ""
	if !onlyResumes && report.GetAgent().GetPodUid() == "" {
		return "", errs.Errorf(codes.InvalidArgument, "first report must describe the agent and its pod's UID")
	}
	// All agents of a server that dies resume at once.
	if row, ok := s.cfg.Core.Root().Session(report.GetSessionId()); ok {
		return row.GetId(), sessions.CheckOwner(ctx, row)
	}
	if onlyResumes {
		return "", sessions.NotFound(report.GetSessionId())
	}
	// The state machine admits only the pods of the calling node.
	res, err := s.cfg.Sessions.ArriveAgent(ctx, &commandv1.ArriveAgent{Info: toAgentInfo(report.GetAgent())})
	if err != nil {
		return "", err
	}
	_, err = s.cfg.Core.Read(ctx, engine.Default, res.GetRevision())
	return res.GetSession().GetId(), err
}

// EndAgent ends the session of one of the calling node's agents.
func (s *Service) EndAgent(ctx context.Context, req *nodev1.EndAgentRequest) (*nodev1.EndAgentResponse, error) {
	return new(nodev1.EndAgentResponse), s.cfg.Sessions.End(ctx, roles.Caller(ctx).String(), req.GetSessionId())
}

// ReviewIntercept records the state of an intercept in the pod of an agent.
func (s *Service) ReviewIntercept(ctx context.Context, req *nodev1.ReviewInterceptRequest) (*nodev1.ReviewInterceptResponse, error) {
	agent, err := s.cfg.Sessions.Get(ctx, req.GetSessionId(), commandv1.SessionKind_SESSION_KIND_AGENT)
	if err != nil {
		return nil, err
	}
	review := &commandv1.Review{
		Id:        req.GetIntercept(),
		Message:   req.GetMessage(),
		Hint:      req.GetHint(),
		Bypassing: req.GetBypassing(),
		TracksPod: true,
	}
	switch req.GetState() {
	case nodev1.PodState_POD_STATE_INTERCEPTED:
		c := toContainerInfo(req.GetContainer())
		review.Disposition, review.PodIp = commandv1.Disposition_DISPOSITION_ACTIVE, agent.GetAgent().GetPodIp()
		review.Environment, review.EnvironmentWarning = c.GetEnvironment(), req.GetEnvironmentWarning()
		review.PodOnly = req.GetContainer() == nil
		if c.GetMountPoint() != "" {
			review.SftpPort, review.MountPoint, review.Mounts = agent.GetAgent().GetSftpPort(), c.GetMountPoint(), c.GetMounts()
		}
	case nodev1.PodState_POD_STATE_FAILED:
		review.Disposition = commandv1.Disposition_DISPOSITION_AGENT_ERROR
	default:
		return nil, errs.Errorf(codes.InvalidArgument, "a review cannot have the state %v", req.GetState())
	}
	return new(nodev1.ReviewInterceptResponse), s.cfg.Sessions.Review(ctx, agent, review)
}

func toAgentInfo(a *nodev1.Agent) *commandv1.AgentInfo {
	info := &commandv1.AgentInfo{
		Name: a.GetWorkload(), Namespace: a.GetNamespace(), Kind: a.GetKind(),
		PodName: a.GetPodName(), PodUid: a.GetPodUid(), PodIp: a.GetPodIp(), ApiPort: a.GetApiPort(), SftpPort: a.GetSftpPort(),
		Product: agentProduct, Version: agentVersion,
		Mechanisms: []*commandv1.AgentInfo_Mechanism{
			{Name: "tcp", Product: agentProduct, Version: agentVersion},
			{Name: "http", Product: agentProduct, Version: agentVersion},
		},
		Containers: make(map[string]*commandv1.AgentInfo_ContainerInfo),
	}
	for name, c := range a.GetContainers() {
		info.Containers[name] = toContainerInfo(c)
	}
	return info
}

func toContainerInfo(c *nodev1.ContainerExport) *commandv1.AgentInfo_ContainerInfo {
	info := &commandv1.AgentInfo_ContainerInfo{
		Environment: c.GetEnvironment(),
		MountPoint:  c.GetMountPoint(),
		Mounts:      make(map[string]int32),
	}
	for _, path := range c.GetMounts() {
		info.Mounts[path] = mountReadOnly
	}
	return info
}
