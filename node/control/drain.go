//go:build linux

package control

import (
	"sync"

	"trivet/internal/notify"
	nodev1 "trivet/proto/trivet/node/v1"
)

// A DrainState holds the node's current drain and its result. The zero value describes a
// node in service. It is safe for concurrent use.
type DrainState struct {
	mu                 sync.Mutex
	drain              *nodev1.Drain
	result             *nodev1.DrainResult
	changed, completed notify.Signal
}

// Set records the desired drain, which is nil for a node in service.
func (s *DrainState) Set(drain *nodev1.Drain) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if drain.GetId() != s.drain.GetId() {
		s.drain, s.result = drain, nil
		s.changed.Broadcast()
	}
}

// Get returns the desired drain and a channel that is closed when it changes. A nil
// DrainState is never drained.
func (s *DrainState) Get() (*nodev1.Drain, <-chan struct{}) {
	if s == nil {
		return nil, nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.drain, s.changed.Next()
}

// Complete makes the control stream report result.
func (s *DrainState) Complete(result *nodev1.DrainResult) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.result = result
	s.completed.Broadcast()
}

func (s *DrainState) getResult() (*nodev1.DrainResult, <-chan struct{}) {
	if s == nil {
		return nil, nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.result, s.completed.Next()
}
