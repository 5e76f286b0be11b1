//go:build linux

package catalog

import (
	"maps"
	"slices"
	"sync"
)

// maxPending bounds the keys of a subscription. Beyond it, the subscriber rereads everything.
const maxPending = 4096

// A Topic selects changes. At most one field is set. The zero value selects all workloads.
type Topic struct {
	// Namespace selects the workloads of a namespace.
	Namespace string
	// Node selects changes to [Catalog.PodsOn], Network changes to [Catalog.Network], and Hosts
	// changes to the names of [Catalog.AddHosts]. None of them has keys.
	Node           string
	Network, Hosts bool
}

// A Hub delivers changes to subscriptions without blocking. The zero value is ready to use.
type Hub struct {
	mu     sync.Mutex
	topics map[Topic]map[*Subscription]bool // guarded by mu
}

// A Subscription collects the changes of one topic.
type Subscription struct {
	hub   *Hub
	topic Topic
	wake  chan struct{}
	keys  map[Key]bool // guarded by hub.mu
	all   bool         // guarded by hub.mu
}

// Watch subscribes to later changes. The caller must close the result.
func (h *Hub) Watch(topic Topic) *Subscription {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.topics == nil {
		h.topics = make(map[Topic]map[*Subscription]bool)
	}
	if h.topics[topic] == nil {
		h.topics[topic] = make(map[*Subscription]bool)
	}
	s := &Subscription{hub: h, topic: topic, wake: make(chan struct{}, 1), keys: make(map[Key]bool)}
	h.topics[topic][s] = true
	return s
}

// Publish announces that a workload may have changed.
func (h *Hub) Publish(key Key) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, topic := range []Topic{{}, {Namespace: key.Namespace}} {
		for s := range h.topics[topic] {
			if len(s.keys) < maxPending {
				s.keys[key] = true
			} else {
				s.all = true
			}
			s.signal()
		}
	}
}

// Invalidate announces that anything in a topic may have changed.
func (h *Hub) Invalidate(topic Topic) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.invalidateLocked(topic)
}

// InvalidateAll invalidates every topic.
func (h *Hub) InvalidateAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for topic := range h.topics {
		h.invalidateLocked(topic)
	}
}

func (h *Hub) invalidateLocked(topic Topic) {
	for s := range h.topics[topic] {
		s.all = true
		s.signal()
	}
}

func (s *Subscription) signal() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// Changed returns a channel that receives after a change. A nil Subscription never changes.
func (s *Subscription) Changed() <-chan struct{} {
	if s == nil {
		return nil
	}
	return s.wake
}

// Take returns the keys that changed since the last call. If all is set, other keys may have
// changed too.
func (s *Subscription) Take() (keys []Key, all bool) {
	if s == nil {
		return nil, false
	}
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	keys, all = slices.Collect(maps.Keys(s.keys)), s.all
	s.keys, s.all = make(map[Key]bool), false
	return keys, all
}

// Close ends the subscription.
func (s *Subscription) Close() {
	s.hub.mu.Lock()
	defer s.hub.mu.Unlock()
	delete(s.hub.topics[s.topic], s)
	if len(s.hub.topics[s.topic]) == 0 {
		delete(s.hub.topics, s.topic)
	}
}
