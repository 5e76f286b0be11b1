//go:build linux

package catalog

import (
	"strconv"
	"testing"
)

func TestHubBoundsSlowSubscribers(t *testing.T) {
	var hub Hub
	slow, other := hub.Watch(Topic{Namespace: "a"}), hub.Watch(Topic{Namespace: "b"})
	for i := range 2 * maxPending {
		hub.Publish(Key{"a", strconv.Itoa(i)})
	}
	if keys, all := slow.Take(); len(keys) > maxPending || !all {
		t.Errorf("got %d keys, all = %v; want a bounded set and all", len(keys), all)
	}
	if len(slow.Changed()) != 1 || len(other.Changed()) != 0 {
		t.Error("want only the subscriber of the changed namespace to wake")
	}
	slow.Close()
	other.Close()
	if len(hub.topics) != 0 {
		t.Errorf("closed subscriptions remain: %v", hub.topics)
	}
}
