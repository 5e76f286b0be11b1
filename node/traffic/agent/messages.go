package agent

import (
	"trivet/internal/actor"
	"trivet/proto/telepresence/manager"
)

// Msg is a message to an agent's actor.
type Msg interface{ isMsg() }

// attachResult is what became of attaching to the pod. The backend itself is in
// actor.fresh: a message may not arrive.
type attachResult struct{ err error }

// arrived: a server knows the agent's session, old or new.
type arrived struct{}

// snapshot is the complete set of intercepts of the workload.
type snapshot struct{ intercepts []*manager.InterceptInfo }

// reviewed: a review was sent, or was not.
type reviewed struct {
	intercept string
	err       error
}

// recheck looks at everything again.
type recheck struct{}

// lookedFor: the manager was asked whether there is an intercept.
type lookedFor struct {
	intercept string
	gone      bool
}

// lookAgain asks it again, if that is still of interest.
type lookAgain struct{ intercept string }

// reattach tries to attach again.
type reattach struct{}

// yield gives the pod to another process.
type yield struct{ reply actor.Reply[struct{}] }

// replaced: the containers are paused, or not.
type replaced struct {
	containers []string
	err        error
}

// workerDone: a worker that has nothing to say has returned.
type workerDone struct{}

func (attachResult) isMsg() {}
func (arrived) isMsg()      {}
func (snapshot) isMsg()     {}
func (reviewed) isMsg()     {}
func (recheck) isMsg()      {}
func (lookedFor) isMsg()    {}
func (lookAgain) isMsg()    {}
func (reattach) isMsg()     {}
func (yield) isMsg()        {}
func (replaced) isMsg()     {}
func (workerDone) isMsg()   {}
