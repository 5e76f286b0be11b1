//go:build linux

package rollout

import "testing"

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
