//go:build linux

package deploy

import (
	"context"
	"errors"
	"io"
	"strings"
	"sync"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/proto/tricorder/deployer"
)

const (
	// maxDescription limits the error text in a response, in bytes.
	maxDescription = 4 << 10
	// maxBacklog limits a stream's unsent responses and each module's unanswered
	// requests. Exceeding it closes the stream, and the manager resends its
	// assignments on the next one.
	maxBacklog = 1024
)

var errBacklog = errs.New(codes.ResourceExhausted, ReasonBusy, "module stream has more than %d pending responses", maxBacklog)

// Stream is the client side of a DeployModule stream.
type Stream interface {
	Send(*deployer.DeployModuleResp) error
	Recv() (*deployer.DeployModuleReq, error)
}

// A session orders the responses on one stream. The contract has no request IDs,
// so the manager matches each module's responses to its requests by position, and
// applies any further response to the latest request.
type session struct {
	outbox chan *deployer.DeployModuleResp
	abort  context.CancelCauseFunc

	mu         sync.Mutex
	unanswered map[string][]*request // guarded by mu; by module ID, oldest first
	latest     map[string]*request   // guarded by mu; the latest request, if it is a deploy
}

// A request is a deploy, an undeploy or a pre-flight check.
type request struct {
	session    *session
	id         string
	undeploy   bool
	assignment modbundle.Assignment

	resp *deployer.DeployModuleResp // guarded by session.mu; nil until reported
	sent bool                       // guarded by session.mu
}

func newSession(abort context.CancelCauseFunc) *session {
	return &session{
		outbox:     make(chan *deployer.DeployModuleResp, maxBacklog),
		abort:      abort,
		unanswered: make(map[string][]*request),
		latest:     make(map[string]*request),
	}
}

// newRequest parses msg and reserves its place in the response order. The caller
// must report a result for the request even if the error is non-nil.
func (s *session) newRequest(msg *deployer.DeployModuleReq) (req *request, err error) {
	req = &request{session: s, id: msg.GetModuleId(), undeploy: msg.GetDeploy() == deployer.DeployModuleReq_UNDEPLOY}
	if !req.undeploy {
		var ok bool
		req.assignment, ok, err = modbundle.ParseAssignment(msg.GetModule().GetEbpf().GetCode())
		if !ok {
			err = sourceOnlyError(msg.GetModule())
		}
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if req.undeploy || req.assignment.Check {
		delete(s.latest, req.id)
	} else {
		s.latest[req.id] = req
	}
	s.unanswered[req.id] = append(s.unanswered[req.id], req)
	if len(s.unanswered[req.id]) > maxBacklog {
		s.abort(errBacklog)
	}
	return req, err
}

// send queues resp without blocking.
func (s *session) send(resp *deployer.DeployModuleResp) {
	select {
	case s.outbox <- resp:
	default:
		s.abort(errBacklog)
	}
}

func (s *session) sendLoop(ctx context.Context, stream Stream) {
	for {
		select {
		case resp := <-s.outbox:
			// After io.EOF, Recv returns the stream's actual status.
			if err := stream.Send(resp); err != nil && !errors.Is(err, io.EOF) {
				s.abort(err)
			}
		case <-ctx.Done():
			return
		}
	}
}

// report sends the result of r; nil means success. Later calls update the result,
// unless the manager would attribute them to a newer request.
func (r *request) report(err error) {
	r.session.mu.Lock()
	defer r.session.mu.Unlock()
	r.reportLocked(err)
}

// reportIfPending is like report, but leaves an existing result unchanged.
func (r *request) reportIfPending(err error) {
	r.session.mu.Lock()
	defer r.session.mu.Unlock()
	if r.resp == nil {
		r.reportLocked(err)
	}
}

func (r *request) reportLocked(err error) {
	s := r.session
	r.resp = newResponse(r.id, err)
	if r.sent {
		if s.latest[r.id] == r {
			s.send(r.resp)
		}
		return
	}
	queue := s.unanswered[r.id]
	for len(queue) > 0 && queue[0].resp != nil {
		s.send(queue[0].resp)
		queue[0].sent = true
		queue = queue[1:]
	}
	if len(queue) == 0 {
		delete(s.unanswered, r.id)
	} else {
		s.unanswered[r.id] = queue
	}
}

func newResponse(id string, err error) *deployer.DeployModuleResp {
	if err == nil {
		return &deployer.DeployModuleResp{ModuleId: id, State: deployer.ModuleInstanceState_SUCCEEDED}
	}
	desc := err.Error()
	if errs.Reason(err) == ReasonBusy {
		desc = modbundle.BusyPrefix + desc
	}
	if hint := errs.From(err).Hint; hint != "" {
		desc += "; " + hint
	}
	desc = strings.ToValidUTF8(desc[:min(len(desc), maxDescription)], "?")
	return &deployer.DeployModuleResp{ModuleId: id, State: deployer.ModuleInstanceState_FAILED, Desc: desc}
}
