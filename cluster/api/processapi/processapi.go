// Package processapi serves the published tricorder.deployer.servicepb.ProcessCollector, and shows
// people what came of it (trivet.process.v1.Processes).
//
// An agent hears of the containers on its node, as the state has them, and tells their processes.
// Those come and go too fast to be kept: whoever wants to see them has the agents asked anew, by the
// servers that they are connected to. Nothing but the last answer is held, for as long as the
// stream.
package processapi

import (
	"context"
	"errors"
	"io"
	"slices"
	"sync"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/cluster/authz"
	"trivet/cluster/engine"
	"trivet/fsm"
	"trivet/internal/errs"
	"trivet/proto/tricorder/deployer"
	"trivet/proto/tricorder/deployersvc"
	"trivet/proto/trivet/process/v1/processsvc"
)

// Core is what the handlers need of the engine.
type Core interface {
	Read(ctx context.Context, level engine.Level, seen uint64) (*fsm.Root, error)
	Root() *fsm.Root
	WatchFrom(root *fsm.Root) *fsm.Cursor
}

// Config of a Service.
type Config struct {
	Core Core
	// Others returns the other servers.
	Others func() ([]processsvc.ProcessesClient, error)
	// Stopping is closed when the server begins to shut down.
	Stopping <-chan struct{}
}

// Service is both services.
type Service struct {
	deployersvc.UnimplementedProcessCollectorServer
	processsvc.UnimplementedProcessesServer
	cfg Config

	mu    sync.Mutex
	nodes map[string]*node // guarded by mu; by name, those with a stream here
}

// New makes the service.
func New(cfg Config) *Service { return &Service{cfg: cfg, nodes: make(map[string]*node)} }

// ReportProcess implements the contract.
func (s *Service) ReportProcess(stream grpc.BidiStreamingServer[deployer.ProcessWrapper, deployer.ContainerInfo]) error {
	ctx := stream.Context()
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	name, me := first.GetNodeName(), authz.Caller(ctx)
	if name == "" {
		return errs.New(codes.InvalidArgument, "MISSING_FIELD", "the first message does not say on which node the agent is")
	}
	n := newNode(name, func(string) bool { return true })
	if c := authz.Confined(ctx); c != nil {
		n = newNode(name, c.Allows)
		name = authz.CompatNode(name)
	} else if name != me.Name {
		return errs.New(codes.PermissionDenied, "NOT_YOUR_NAME", "the certificate is for node %q, the agent is on %q", me.Name, name).
			WithHint("set the node's name to that in its certificate")
	}
	defer s.enter(name, n)()
	answers := make(chan error, 1)
	go func() { answers <- hear(stream, n) }()
	return s.ask(stream, n, answers)
}

// enter has a node found under its name; the newest stream counts.
func (s *Service) enter(name string, n *node) (leave func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.nodes[name] = n
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.nodes[name] == n {
			delete(s.nodes, name)
		}
	}
}

// ask names containers to an agent, when they come and when somebody wants to know, until its
// answers end.
func (s *Service) ask(stream grpc.BidiStreamingServer[deployer.ProcessWrapper, deployer.ContainerInfo], n *node, answers <-chan error) error {
	root := s.cfg.Core.Root()
	cur := s.cfg.Core.WatchFrom(root)
	for {
		for _, c := range n.due(root) {
			if err := stream.Send(c); err != nil {
				return err
			}
		}
		for again := false; !again; {
			select {
			case err := <-answers:
				return err
			case <-n.wanted:
				again = true
			case <-cur.Wait():
				batch := cur.Next()
				root = batch.Root
				again = batch.Resync || slices.ContainsFunc(batch.Events, func(e fsm.Event) bool { return e.Table == fsm.TableWorkloads })
			case <-stream.Context().Done():
				return stream.Context().Err()
			case <-s.cfg.Stopping:
				return errs.New(codes.Unavailable, "SERVER_STOPPING", "this server is shutting down").WithHint("reconnect to another server")
			}
		}
	}
}

func hear(stream grpc.BidiStreamingServer[deployer.ProcessWrapper, deployer.ContainerInfo], n *node) error {
	for {
		m, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
		if m.GetProcess() == nil {
			return errs.New(codes.InvalidArgument, "MISSING_FIELD", "a message after the first one has no processes")
		}
		n.answer(m.GetProcess())
	}
}
