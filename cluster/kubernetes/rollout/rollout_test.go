//go:build linux

package rollout

import (
	"testing"

	_ "trivet/test/kit/strict"
)

func TestFindBlocking(t *testing.T) {
	old := &pod{name: "old", node: "full", image: "v1", revision: "1", ready: true}
	next := &pod{node: "full", image: "v2", revision: "2", unschedulable: true}
	server := &pod{image: "v2", revision: "server", ready: true}
	crashing := &pod{node: "a", image: "v2", revision: "2", restarted: true}
	upgraded := &pod{node: "b", image: "v2", revision: "2", ready: true}
	for _, tt := range []struct {
		name string
		pods []*pod
		want bool
	}{
		{"a server runs the image", []*pod{old, next, server}, true},
		{"nothing runs the image", []*pod{old, next, {image: "v2", revision: "server"}}, false},
		{"the revision crashes", []*pod{old, next, server, crashing}, false},
		{"the revision crashes only on one node", []*pod{old, next, crashing, upgraded}, true},
		{"the successor fits", []*pod{old, {node: "full", image: "v2", revision: "2"}, server}, false},
		{"the node never had room", []*pod{next, server, {node: "b", image: "v1", revision: "1", ready: true}}, false},
		{"a server does not fit", []*pod{server, {image: "v2", revision: "next", unschedulable: true}}, false},
	} {
		got := findBlocking(tt.pods)
		if (len(got) > 0) != tt.want || (tt.want && got[0] != old) {
			t.Errorf("%s: findBlocking() = %v, want the old pod: %t", tt.name, got, tt.want)
		}
	}
}

// A successor that requests more than any node has must not cost one node after another its pod.
func TestRolloutStopsAtVacatedNodeThatDoesNotRecover(t *testing.T) {
	old := &pod{name: "old", node: "b", revision: "1", ready: true}
	deleted, earlier := &pod{name: "deleted", revision: "1"}, &pod{name: "earlier", revision: "0"}
	for _, tt := range []struct {
		name    string
		vacated vacatedNodes
		other   *pod
		want    bool
	}{
		{"the first node", vacatedNodes{}, &pod{node: "a", revision: "1", ready: true}, true},
		{"the last successor is pending", vacatedNodes{"a": deleted}, &pod{node: "a", revision: "2", unschedulable: true}, false},
		{"the last successor is not ready", vacatedNodes{"a": deleted}, &pod{node: "a", revision: "2"}, false},
		{"the last successor is ready", vacatedNodes{"a": deleted}, &pod{node: "a", revision: "2", ready: true}, true},
		{"the last node is gone", vacatedNodes{"gone": deleted}, &pod{node: "a", revision: "2"}, true},
		{"an earlier rollout", vacatedNodes{"a": earlier, "b": earlier}, &pod{node: "a", revision: "1"}, true},
		{"after a rollback", vacatedNodes{"b": deleted}, &pod{node: "a", revision: "1", ready: true}, true},
		{"the pod is already deleted", vacatedNodes{"a": deleted, "b": old}, &pod{node: "a", revision: "2", ready: true}, false},
	} {
		if got := tt.vacated.mayAdd(old, []*pod{old, tt.other}); got != tt.want {
			t.Errorf("%s: mayAdd() = %t, want %t", tt.name, got, tt.want)
		}
	}
}
