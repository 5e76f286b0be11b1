//go:build linux

package control

import (
	"sync"

	nodev1 "trivet/proto/trivet/node/v1"
)

// A DrainState holds the node's current drain and its result. The zero value describes a
// node in service. It is safe for concurrent use.
type DrainState struct {
	mu                 sync.Mutex
	drain              *nodev1.Drain
	result             *nodev1.DrainResult
	changed, completed signal
}

// A signal is a lazily created channel that is closed to wake its receivers.
type signal chan struct{}

func (s *signal) wait() <-chan struct{} {
	if *s == nil {
		*s = make(signal)
	}
	return *s
}

func (s *signal) wake() {
	if *s != nil {
		close(*s)
		*s = nil
	}
}

// Set records the desired drain, which is nil for a node in service.
func (s *DrainState) Set(drain *nodev1.Drain) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if drain.GetId() != s.drain.GetId() {
		s.drain, s.result = drain, nil
		s.changed.wake()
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
	return s.drain, s.changed.wait()
}

// Complete makes the control stream report result.
func (s *DrainState) Complete(result *nodev1.DrainResult) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.result = result
	s.completed.wake()
}

func (s *DrainState) getResult() (*nodev1.DrainResult, <-chan struct{}) {
	if s == nil {
		return nil, nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.result, s.completed.wait()
}
