package fakemanager

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"

	"google.golang.org/protobuf/proto"

	"trivet/proto/tricorder/deployersvc"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

// AssignAgents sends all nodes a desired state with these agents and the next revision.
func (m *Manager) AssignAgents(agents ...*nodev1.AgentAssignment) {
	m.Change(func() {
		m.desired = &nodev1.DesiredState{Fence: m.desired.GetFence(), Agents: agents}
		m.nextRevisionLocked()
	})
}

func (m *Manager) nextRevisionLocked() {
	m.desired = cmp.Or(proto.CloneOf(m.desired), new(nodev1.DesiredState))
	m.desired.Fence = &nodev1.Fence{ClusterId: ClusterID, Term: 1, Revision: m.desired.GetFence().GetRevision() + 1}
}

// SetDesiredState sends desired to all nodes, with its own fence and the current intercepts.
func (m *Manager) SetDesiredState(desired *nodev1.DesiredState) {
	m.Change(func() { m.desired = desired })
}

// OnAdmit sets the handler for AdmitClient. Without one every client is admitted.
func (m *Manager) OnAdmit(fn func(*nodev1.AdmitClientRequest) error) {
	m.Change(func() { m.onAdmit = fn })
}

// nodeService implements the node control service.
type nodeService struct {
	nodesvc.UnimplementedNodeControlServer
	m *Manager
}

// A serialStream lets states and the answers to pings be sent concurrently.
type serialStream struct {
	nodesvc.NodeControl_SyncServer
	mu sync.Mutex
}

func (s *serialStream) Send(state *nodev1.DesiredState) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.NodeControl_SyncServer.Send(state)
}

func (s *nodeService) Sync(stream nodesvc.NodeControl_SyncServer) error {
	stream = &serialStream{NodeControl_SyncServer: stream}
	// As on a real server, the first report is recorded before any response.
	if err := s.recvReport(stream); err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(stream.Context())
	go func() { // ends with the stream
		defer cancel()
		for {
			if s.recvReport(stream) != nil {
				return
			}
		}
	}()
	var last *nodev1.DesiredState
	return watch(ctx, s.m, stream.Send, func() ([]*nodev1.DesiredState, bool) {
		if proto.Equal(last, s.m.desired) {
			return nil, true
		}
		last = s.m.desired
		desired := proto.CloneOf(last)
		for _, id := range slices.Sorted(maps.Keys(s.m.observed.Intercepts)) {
			desired.Intercepts = append(desired.Intercepts, s.m.observed.Intercepts[id])
		}
		return []*nodev1.DesiredState{desired}, true
	})
}

func (s *nodeService) recvReport(stream nodesvc.NodeControl_SyncServer) error {
	report, err := stream.Recv()
	if err != nil {
		return err
	}
	if proto.Size(report) == 0 {
		return stream.Send(new(nodev1.DesiredState))
	}
	s.m.Change(func() {
		if hello := report.GetHello(); hello != nil {
			s.m.observed.Hellos = append(s.m.observed.Hellos, hello)
		}
		s.m.observed.Workloads = cmp.Or(report.GetWorkloads(), s.m.observed.Workloads)
		s.m.observed.AcceptedRevision = max(report.GetAcceptedRevision(), s.m.observed.AcceptedRevision)
	})
	return nil
}

func (s *nodeService) AdmitClient(_ context.Context, req *nodev1.AdmitClientRequest) (*nodev1.AdmitClientResponse, error) {
	var admit func(*nodev1.AdmitClientRequest) error
	s.m.read(func() { admit = s.m.onAdmit })
	resp := &nodev1.AdmitClientResponse{Candidates: req.GetCandidates()}
	if admit == nil {
		return resp, nil
	}
	return resp, admit(req)
}

// SyncModules keeps the stream open without sending a state.
func (*nodeService) SyncModules(stream nodesvc.NodeControl_SyncModulesServer) error {
	for {
		if _, err := stream.Recv(); err != nil {
			return err
		}
		_ = stream.Send(new(nodev1.DesiredModules)) // the answer to a ping
	}
}

// tricorderService keeps a node's process stream open without sending requests on it.
type tricorderService struct {
	deployersvc.UnimplementedProcessCollectorServer
}

func (tricorderService) ReportProcess(stream deployersvc.ProcessCollector_ReportProcessServer) error {
	<-stream.Context().Done()
	return nil
}
