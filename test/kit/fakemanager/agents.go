package fakemanager

import (
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"trivet/internal/errs"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/proto/trivet/node/v1/nodesvc"
)

// NewIntercept returns an upstream client's waiting intercept of port 8080, modified by opts.
func NewIntercept(session, name, workload string, opts ...func(*nodev1.Intercept)) *nodev1.Intercept {
	in := &nodev1.Intercept{
		Id: session + ":" + name, SessionId: session, State: nodev1.Intercept_STATE_WAITING,
		Namespace: "default", Workload: workload, Container: "app", Port: 8080, Protocol: "TCP",
		TargetHost: "127.0.0.1", TargetPort: 3000,
		GrpcTunnel: &nodev1.GrpcTunnel{RoundtripLatency: int64(time.Second), DialTimeout: int64(time.Second)},
	}
	for _, opt := range opts {
		opt(in)
	}
	return in
}

// SetIntercepts replaces the intercepts in the desired state of all nodes.
func (m *Manager) SetIntercepts(intercepts ...*nodev1.Intercept) {
	m.Change(func() {
		clear(m.observed.Intercepts)
		clear(m.observed.Verdicts)
		for _, in := range intercepts {
			m.observed.Intercepts[in.GetId()] = proto.CloneOf(in)
		}
		m.nextRevisionLocked()
	})
}

// AwaitIntercept waits until an intercept is in state, and returns the review that ended
// its wait, if one did.
func (m *Manager) AwaitIntercept(id string, state nodev1.Intercept_State) (verdict *nodev1.ReviewInterceptRequest) {
	m.t.Helper()
	m.Await(id+" in "+state.String(), func(s State) bool {
		verdict = s.Verdicts[id]
		return s.Intercepts[id].GetState() == state
	})
	return verdict
}

// DropAgent deletes an agent's session and the records of its pod, as if it had expired.
func (m *Manager) DropAgent(id string) { m.Change(func() { m.dropAgentLocked(id) }) }

func (m *Manager) dropAgentLocked(id string) {
	pod := m.observed.Agents[id].GetPodUid()
	delete(m.observed.Agents, id)
	for key := range m.observed.Intercepts {
		m.editInterceptLocked(key, func(in *nodev1.Intercept) { delete(in.Pods, pod) })
	}
}

// editInterceptLocked changes a copy, because snapshots share the original.
func (m *Manager) editInterceptLocked(id string, edit func(*nodev1.Intercept)) {
	in := proto.CloneOf(m.observed.Intercepts[id])
	edit(in)
	m.observed.Intercepts[id] = in
	m.nextRevisionLocked()
}

func (m *Manager) checkAgentLocked(id string) error {
	if m.observed.Agents[id] == nil {
		return errs.New(codes.NotFound, "SESSION_NOT_FOUND", "Session %q not found", id)
	}
	return nil
}

func (s *nodeService) ServeAgent(stream nodesvc.NodeControl_ServeAgentServer) error {
	report, err := stream.Recv()
	if err != nil {
		return err
	}
	id, state := "agent:"+report.GetAgent().GetPodUid(), &s.m.observed
	s.m.Change(func() {
		if report.GetAgent() == nil {
			id = report.GetSessionId()
			report.Agent, err = state.Agents[id], s.m.checkAgentLocked(id)
		}
		if err != nil {
			return
		}
		event := "arrive "
		if state.Agents[id] != nil {
			event = "reconnect "
		}
		state.Log = append(state.Log, event+id)
		state.Agents[id] = report.GetAgent()
		state.AgentStreams[id]++
	})
	if err != nil {
		return err
	}
	defer s.m.Change(func() { state.AgentStreams[id]-- })
	if err := stream.Send(&nodev1.AgentSession{Id: id}); err != nil {
		return err
	}
	_ = watch(stream.Context(), s.m, stream.Send, func() ([]*nodev1.AgentSession, bool) {
		err = s.m.checkAgentLocked(id)
		return nil, err == nil
	})
	return err
}

func (s *nodeService) EndAgent(_ context.Context, req *nodev1.EndAgentRequest) (*nodev1.EndAgentResponse, error) {
	s.m.Change(func() {
		s.m.dropAgentLocked(req.GetSessionId())
		s.m.observed.Log = append(s.m.observed.Log, "depart "+req.GetSessionId())
	})
	return new(nodev1.EndAgentResponse), nil
}

// ReviewIntercept records the pod's state. The first review decides a waiting intercept.
func (s *nodeService) ReviewIntercept(
	_ context.Context, req *nodev1.ReviewInterceptRequest,
) (_ *nodev1.ReviewInterceptResponse, err error) {
	id, state := req.GetIntercept(), &s.m.observed
	s.m.Change(func() {
		state.Reviews = append(state.Reviews, req)
		if state.Intercepts[id] == nil {
			err = errs.New(codes.NotFound, "INTERCEPT_NOT_FOUND", "intercept %q not found", id)
			return
		}
		s.m.editInterceptLocked(id, func(in *nodev1.Intercept) {
			if in.Pods == nil {
				in.Pods = map[string]nodev1.PodState{}
			}
			if in.Bypassing == nil {
				in.Bypassing = map[string]string{}
			}
			pod := state.Agents[req.GetSessionId()].GetPodUid()
			in.Pods[pod], in.Bypassing[pod] = req.GetState(), req.GetBypassing()
			if in.State != nodev1.Intercept_STATE_WAITING {
				return
			}
			state.Verdicts[id], in.State = req, nodev1.Intercept_STATE_INACTIVE
			if req.GetState() == nodev1.PodState_POD_STATE_INTERCEPTED {
				in.State = nodev1.Intercept_STATE_ACTIVE
			}
		})
	})
	return new(nodev1.ReviewInterceptResponse), err
}
