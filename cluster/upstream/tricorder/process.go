//go:build linux

// This file implements Tricorder's ProcessCollector service and
// trivet.process.v1.Processes, which exposes its results to users.
//
// A server sends each agent the containers on its node, and the agent replies with
// their processes. Processes change too quickly to replicate, so every List call
// queries the agents again. Only the latest response is kept, for the lifetime of
// the stream, and stands in for a late response.

package tricorder

import (
	"context"
	"errors"
	"io"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/auth/roles"
	"trivet/cluster/catalog"
	"trivet/cluster/consensus/engine"
	"trivet/cluster/nodestream"
	"trivet/cluster/presence"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/internal/runtime/panics"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	"trivet/proto/trivet/process/v1/processsvc"
)

// maxNodeName is the longest name of a Kubernetes node.
const maxNodeName = 253

// ProcessCore is the subset of [engine.Engine] that the handlers use.
type ProcessCore interface {
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
}

// ProcessConfig configures a ProcessService.
type ProcessConfig struct {
	Core    ProcessCore
	Catalog catalog.Catalog
	// Registry tracks this server's streams of upstream agents, and View the streams of all servers.
	Registry *presence.Registry
	View     *presence.View
	// UpstreamNamespaces are visible to upstream agents, besides the namespaces of their listener.
	UpstreamNamespaces []string
	// Others returns the other servers.
	Others func() ([]processsvc.ProcessesClient, error)
	// Stopping is closed when the server begins to shut down.
	Stopping <-chan struct{}
}

// ProcessService implements ProcessCollector and Processes.
type ProcessService struct {
	deployersvc.UnimplementedProcessCollectorServer
	processsvc.UnimplementedProcessesServer
	cfg ProcessConfig

	mu    sync.Mutex
	nodes map[streamKey]*node // guarded by mu
}

// A streamKey includes the identity, so that an upstream agent cannot displace the stream of
// an agent at another address.
type streamKey struct{ node, identity string }

func (k streamKey) attachmentID() string { return "processes-from:" + k.identity + " " + k.node }

// AttachmentID returns the ID under which servers report any stream for an upstream agent's node.
func AttachmentID(node string) string { return "processes:" + node }

// HasStreamFrom reports whether any server has a stream from identity for an upstream agent's
// node. The agent's own stream may come from another address than its DeployModule stream: on the
// host network, the address depends on whether the server runs on the same node.
func HasStreamFrom(view *presence.View, node, identity string) bool {
	return len(view.Servers(streamKey{node: node, identity: identity}.attachmentID())) > 0
}

// NewProcessService returns a ProcessService.
func NewProcessService(cfg ProcessConfig) *ProcessService {
	return &ProcessService{cfg: cfg, nodes: make(map[streamKey]*node)}
}

// ReportProcess sends containers to an agent and receives their processes.
func (s *ProcessService) ReportProcess(stream grpc.BidiStreamingServer[deployer.ProcessWrapper, deployer.ContainerInfo]) error {
	ctx := stream.Context()
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	name, caller := first.GetNodeName(), roles.Caller(ctx)
	if name == "" || len(name) > maxNodeName {
		return errs.Errorf(codes.InvalidArgument, "first message must contain the node name, of at most %d bytes", maxNodeName)
	}
	n := newNode(name, func(string) bool { return true })
	if c := roles.Confined(ctx); c != nil {
		ctx, err = AdmitUpstreamAgent(ctx, s.cfg.Catalog, name)
		if err != nil {
			return err
		}
		extra := &roles.Confinement{Namespaces: s.cfg.UpstreamNamespaces}
		n = newNode(name, func(namespace string) bool { return c.Allows(namespace) || extra.Allows(namespace) })
		name = roles.UpstreamNode(name)
		defer s.cfg.Registry.OpenWatch(streamKey{node: name, identity: caller.String()}.attachmentID())(false)
		defer s.cfg.Registry.OpenWatch(AttachmentID(name))(false)
	} else if name != caller.Name {
		return errs.Errorf(codes.PermissionDenied, "the certificate is for node %q, the agent is on %q", caller.Name, name).
			WithHint("set the node name to match the certificate")
	}
	defer s.register(streamKey{node: name, identity: caller.String()}, n)()
	recvErr := make(chan error, 1)
	go func() { recvErr <- recvResponses(stream, n) }()
	return s.sendQueries(ctx, stream, n, recvErr)
}

// register adds n and ends any earlier stream of the same agent. An upstream agent leaves that
// stream open when it reconnects.
func (s *ProcessService) register(key streamKey, n *node) (unregister func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if old := s.nodes[key]; old != nil {
		close(old.replaced)
	}
	s.nodes[key] = n
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.nodes[key] == n {
			delete(s.nodes, key)
		}
	}
}

// sendQueries sends new containers to the agent, and all containers on refresh,
// until the stream ends.
func (s *ProcessService) sendQueries(
	ctx context.Context, stream grpc.BidiStreamingServer[deployer.ProcessWrapper, deployer.ContainerInfo], n *node, recvErr <-chan error,
) error {
	changes := s.cfg.Catalog.Watch(catalog.Topic{Node: n.name})
	defer changes.Close()
	for {
		for _, c := range n.pendingQueries(s.cfg.Catalog.PodsOn(n.name)) {
			if err := stream.Send(c); err != nil {
				return err
			}
		}
		select {
		case err := <-recvErr:
			return err
		case <-n.replaced:
			return errs.Errorf(codes.Aborted, "the agent has opened another stream")
		case <-n.refresh:
		case <-changes.Changed():
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-s.cfg.Stopping:
			return nodestream.ErrStopping
		}
	}
}

func recvResponses(stream grpc.BidiStreamingServer[deployer.ProcessWrapper, deployer.ContainerInfo], n *node) (err error) {
	defer panics.RecoverTo(&err)
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if m.GetProcess() == nil {
			return errs.Errorf(codes.InvalidArgument, "message contains no process information")
		}
		n.recordResponse(m.GetProcess())
	}
}
