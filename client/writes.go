package client

import (
	"fmt"
	"sync"

	"github.com/google/uuid"
)

const (
	managerService  = "/telepresence.manager.Manager/"
	operatorService = "/trivet.operator.v1.Operator/"
)

// writes lists the unary calls that change the replicated state and are
// numbered. All others may be sent again as they are. A test holds this list
// and the services together.
var writes = map[string]bool{
	managerService + "ArriveAsClient":  true,
	managerService + "ArriveAsAgent":   true,
	managerService + "ReconnectAgent":  true,
	managerService + "ReconnectClient": true,
	managerService + "Depart":          true,
	managerService + "EnsureAgent":     true,
	managerService + "CreateIntercept": true,
	managerService + "UpdateIntercept": true,
	managerService + "RemoveIntercept": true,
	managerService + "ReviewIntercept": true,
	managerService + "SetLogLevel":     true,
	managerService + "UninstallAgents": true,

	operatorService + "CreateIntercept": true,
	operatorService + "DeleteIntercept": true,
	operatorService + "PutConfig":       true,
	operatorService + "DeleteConfig":    true,
	operatorService + "SetIdentity":     true,
	operatorService + "RevokeToken":     true,
	operatorService + "SetLimits":       true,
	operatorService + "PutPolicy":       true,
	operatorService + "DeletePolicy":    true,
	operatorService + "RemoveNode":      true,
}

// writer numbers the writes of one pool.
type writer struct {
	id string // new for every pool: numbers of an earlier life mean nothing

	mu     sync.Mutex
	last   uint64              // guarded by mu
	lowest uint64              // guarded by mu; the lowest number in open, or last+1
	open   map[uint64]struct{} // guarded by mu; numbers whose answer is waited for
}

func newWriter() *writer {
	return &writer{id: uuid.NewString(), lowest: 1, open: map[uint64]struct{}{}}
}

// begin takes the next number. The caller calls end when it waits for the
// answer no longer, however the call went.
func (w *writer) begin() (number uint64, end func()) {
	w.mu.Lock()
	defer w.mu.Unlock()
	w.last++
	number = w.last
	end = func() {
		w.mu.Lock()
		defer w.mu.Unlock()
		delete(w.open, number)
		for w.lowest <= w.last {
			if _, waited := w.open[w.lowest]; waited {
				break
			}
			w.lowest++
		}
	}
	w.open[number] = struct{}{}
	return number, end
}

// header is the metadata value of a number, made at each sending so that the
// manager can forget what nobody waits for.
func (w *writer) header(number uint64) string {
	w.mu.Lock()
	defer w.mu.Unlock()
	return fmt.Sprintf("%s/%d/%d", w.id, number, w.lowest)
}
