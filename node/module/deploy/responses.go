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

// A responseQueue orders the responses on one stream. The contract has no request IDs,
// so the manager matches each module's responses to its requests by position, and
// applies any further response to the latest request.
type responseQueue struct {
	outbox chan *deployer.DeployModuleResp
	abort  context.CancelCauseFunc

	mu         sync.Mutex
	unanswered map[string][]*request // guarded by mu; by module ID, oldest first
	latest     map[string]*request   // guarded by mu; the latest request, if it is a deploy
}

// A request is a deploy, an undeploy or a pre-flight check.
type request struct {
	queue      *responseQueue
	id         string
	undeploy   bool
	assignment modbundle.Assignment

	resp *deployer.DeployModuleResp // guarded by queue.mu; nil until reported
	sent bool                       // guarded by queue.mu; the first response is in the outbox, or none is due
}

func newResponseQueue(abort context.CancelCauseFunc) *responseQueue {
	return &responseQueue{
		outbox:     make(chan *deployer.DeployModuleResp, maxBacklog),
		abort:      abort,
		unanswered: make(map[string][]*request),
		latest:     make(map[string]*request),
	}
}

// newRequest parses msg and reserves its place in the response order. The caller
// must report a result for the request even if the error is non-nil.
func (q *responseQueue) newRequest(msg *deployer.DeployModuleReq) (req *request, err error) {
	req = &request{queue: q, id: msg.GetModuleId(), undeploy: msg.GetDeploy() == deployer.DeployModuleReq_UNDEPLOY}
	if !req.undeploy {
		var ok bool
		req.assignment, ok, err = modbundle.ParseAssignment(msg.GetModule().GetEbpf().GetCode())
		if !ok {
			err = sourceOnlyError(msg.GetModule())
		}
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	if req.undeploy || req.assignment.Check {
		delete(q.latest, req.id)
	} else {
		q.latest[req.id] = req
	}
	q.unanswered[req.id] = append(q.unanswered[req.id], req)
	if len(q.unanswered[req.id]) > maxBacklog {
		q.abort(errBacklog)
	}
	return req, err
}

// send queues resp without blocking.
func (q *responseQueue) send(resp *deployer.DeployModuleResp) {
	select {
	case q.outbox <- resp:
	default:
		q.abort(errBacklog)
	}
}

func (q *responseQueue) sendLoop(ctx context.Context, stream Stream) {
	for {
		select {
		case resp := <-q.outbox:
			// After io.EOF, Recv returns the stream's actual status.
			if err := stream.Send(resp); err != nil && !errors.Is(err, io.EOF) {
				q.abort(err)
			}
		case <-ctx.Done():
			return
		}
	}
}

// report sends the result of r; nil means success. Later calls update the result,
// unless the manager would attribute them to a newer request.
func (r *request) report(err error) {
	r.queue.mu.Lock()
	defer r.queue.mu.Unlock()
	r.reportLocked(err)
}

// reportIfPending is like report, but leaves an existing result unchanged.
func (r *request) reportIfPending(err error) {
	r.queue.mu.Lock()
	defer r.queue.mu.Unlock()
	if r.resp == nil {
		r.reportLocked(err)
	}
}

// supersedeEarlier answers the module's earlier requests that have no result, which would hold back that of r.
func (r *request) supersedeEarlier() {
	r.queue.mu.Lock()
	defer r.queue.mu.Unlock()
	for _, earlier := range r.queue.unanswered[r.id] {
		if earlier == r {
			return
		}
		if earlier.resp == nil {
			earlier.reportLocked(errSuperseded)
		}
	}
}

func (r *request) reportLocked(err error) {
	q := r.queue
	r.resp = newResponse(r.id, err)
	if r.sent {
		// The manager applies a further response to the module's latest request.
		if q.latest[r.id] == r {
			q.send(r.resp)
		}
		return
	}
	// Responses are matched by position, so a result waits for those of all earlier requests.
	waiting := q.unanswered[r.id]
	for len(waiting) > 0 && waiting[0].resp != nil {
		q.send(waiting[0].resp)
		waiting[0].sent = true
		waiting = waiting[1:]
	}
	if len(waiting) == 0 {
		delete(q.unanswered, r.id)
	} else {
		q.unanswered[r.id] = waiting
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
