//go:build linux

package deploy

import (
	"time"

	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	nodev1 "trivet/proto/trivet/node/v1"
)

// A Job is a module that the node runs for questions. It has an actor like an assigned module, but
// the manager does not hear of its results.
type Job struct {
	// ID must differ from all names of modules, and from the ID of every earlier job.
	ID    string
	Load  func() (*modbundle.Bundle, error)
	Start StartFunc
	// Report receives nil whenever the module has started, and each error. It must not block or call the Agent.
	Report func(error)
}

// StartJob runs j until stop is called. Neither blocks.
func (a *Agent) StartJob(j *Job) (stop func()) {
	a.dispatch(&request{id: j.ID, digest: j.ID, job: j})
	return func() { a.stop(j.ID, nil) }
}

// stop ends the module of a request ID. If cause is not nil, it becomes the request's result.
func (a *Agent) stop(id string, cause error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if s := a.modules[id]; s != nil && !s.latest.stops() {
		if cause != nil {
			s.latest.report(cause)
		}
		a.replaceLocked(s, &request{id: id})
	}
}

// endGrace is how long after a module's end the node waits for the manager to undeploy it.
const endGrace = time.Minute

var errEnded = errs.Errorf(codes.FailedPrecondition, "the module has reached its end, by the node's clock")

// scheduleEnds makes the modules end in time even if the node loses the manager.
func (a *Agent) scheduleEnds(desired *nodev1.DesiredModules) {
	for _, timer := range a.ends {
		timer.Stop()
	}
	a.ends = nil
	for name, m := range desired.GetModules() {
		if m.GetEndsAt() != 0 {
			a.ends = append(a.ends, time.AfterFunc(time.Until(time.Unix(0, m.GetEndsAt()))+endGrace, func() { a.stop(name, errEnded) }))
		}
	}
}
