package agent

import (
	"trivet/internal/actor"
	"trivet/proto/telepresence/manager"
)

// Msg is a message to an agent's actor.
type Msg interface{ isMsg() }

// attachResult reports the end of an attach attempt. The backend travels in
// pendingBackend, because a dropped message would leak it.
type attachResult struct{ err error }

// arrived reports that the session was created or resumed.
type arrived struct{}

// disconnected reports that the session has lost its server.
type disconnected struct{}

// snapshot lists all intercepts of the workload.
type snapshot struct{ intercepts []*manager.InterceptInfo }

// reviewed reports the result of sending a review.
type reviewed struct {
	intercept string
	err       error
}

// recheck triggers another reconciliation.
type recheck struct{}

// presenceChanged reports that a native client may have come or gone.
type presenceChanged struct{}

// tick triggers the periodic check of leases and backend counters.
type tick struct{}

// pollResult reports whether an intercept still exists.
type pollResult struct {
	intercept string
	gone      bool
}

// pollAgain triggers the next check of a missing intercept.
type pollAgain struct{ intercept string }

// reattach triggers another attach attempt.
type reattach struct{}

// yield hands the pod over to the next traffic process.
type yield struct{ reply actor.Reply[struct{}] }

// withdraw stops stealing for good.
type withdraw struct{ reply actor.Reply[struct{}] }

// replaced reports the result of pausing containers.
type replaced struct {
	containers []string
	err        error
}

// workerDone is returned by workers that have no result.
type workerDone struct{}

func (attachResult) isMsg()    {}
func (arrived) isMsg()         {}
func (disconnected) isMsg()    {}
func (snapshot) isMsg()        {}
func (reviewed) isMsg()        {}
func (recheck) isMsg()         {}
func (presenceChanged) isMsg() {}
func (tick) isMsg()            {}
func (pollResult) isMsg()      {}
func (pollAgain) isMsg()       {}
func (reattach) isMsg()        {}
func (withdraw) isMsg()        {}
func (yield) isMsg()           {}
func (replaced) isMsg()        {}
func (workerDone) isMsg()      {}
