package notify

import "testing"

func isClosed(ch <-chan struct{}) bool {
	select {
	case <-ch:
		return true
	default:
		return false
	}
}

func TestBroadcastWakesOnlyEarlierWaiters(t *testing.T) {
	var s Signal
	s.Broadcast()
	first, second := s.Next(), s.Next()
	if isClosed(first) {
		t.Error("a broadcast without waiters was remembered")
	}
	s.Broadcast()
	if !isClosed(first) || !isClosed(second) {
		t.Error("a waiter was not woken")
	}
	if isClosed(s.Next()) {
		t.Error("a later waiter was woken")
	}
}
