//go:build linux

package podstream

import (
	"context"
	"slices"

	"trivet/internal/auth/ticket"
	"trivet/node/workload"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/tunnel/carrier"
)

// A podRequest is a stream that the manager has admitted.
type podRequest struct {
	stream *carrier.Stream
	// pod includes the specification in admission, if there is one.
	pod       *workload.Pod
	admission *carrierv1.AdmitPodStreamResponse
}

// servePod serves a PodStream. It has closed st unless it returns an error.
func (s *Server) servePod(ctx context.Context, st *carrier.Stream) error {
	req := st.Request().GetPod()
	verb := carrier.VerbOf(req)
	pod, err := s.findPod(req.GetGrant(), st.Peer().ID, "the verb "+verb, func(g ticket.PodGrant) bool { return verb == "" || slices.Contains(g.Verbs, verb) })
	if err != nil {
		return err
	}
	if verb == "" {
		st.Accept()
		return st.Close()
	}
	release, err := s.acquireLease(st, pod.Namespace, pod.Workload, verb)
	if err != nil {
		return err
	}
	defer release()
	if req.GetLookup() != nil {
		return s.serveLookup(ctx, st, pod)
	}
	r, err := s.admit(ctx, st, pod)
	if err != nil {
		return err
	}
	switch action := req.GetAction().(type) {
	case *carrierv1.PodStream_Dial:
		return s.serveDial(ctx, r, action.Dial)
	case *carrierv1.PodStream_Environment:
		return s.limitReplies(st.Peer().ID, func() error { return serveEnvironment(ctx, r, action.Environment) })
	case *carrierv1.PodStream_Volumes:
		return serveVolumes(ctx, r, action.Volumes)
	case *carrierv1.PodStream_Snapshot:
		return s.limitReplies(st.Peer().ID, func() error { return s.serveSnapshot(ctx, r, action.Snapshot) })
	case *carrierv1.PodStream_Files:
		return s.serveFiles(ctx, r, action.Files)
	}
	return s.newUnsupportedError()
}

// admit asks the manager to authorize st.
func (s *Server) admit(ctx context.Context, st *carrier.Stream, pod *workload.Pod) (podRequest, error) {
	resp, err := s.askManager(ctx, st, st.Request().GetPod(), nil)
	if err != nil {
		return podRequest{}, err
	}
	set, _ := s.cfg.Workloads()
	pod = set.Assigned(&nodev1.AgentAssignment{Namespace: pod.Namespace, Workload: pod.Workload, PodUid: pod.UID, Spec: resp.GetSpec()})
	if pod == nil {
		return podRequest{}, s.newPodGoneError()
	}
	return podRequest{st, pod, resp}, reservePod(ctx, pod)
}
