//go:build linux

package control

import (
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	nodev1 "trivet/proto/trivet/node/v1"
)

func TestDeltaSharesWhatIsUnchanged(t *testing.T) {
	previous := newState(0, 1, 1, "pod")
	previous.Intercepts = []*nodev1.Intercept{{Id: "a"}, {Id: "c"}, {Id: "d"}}
	next := &nodev1.DesiredState{
		Intercepts: []*nodev1.Intercept{{Id: "b"}, {Id: "d", Port: 80}},
		Delta:      &nodev1.Delta{EndedIntercepts: []string{"a"}, SameAgents: true},
	}
	complete(next, previous)
	want := &nodev1.DesiredState{Agents: previous.GetAgents(), Intercepts: []*nodev1.Intercept{{Id: "b"}, {Id: "c"}, {Id: "d", Port: 80}}}
	if d := cmp.Diff(want, next, protocmp.Transform()); d != "" {
		t.Fatalf("completed state (-want +got):\n%s", d)
	}
	if next.GetIntercepts()[1] != previous.GetIntercepts()[1] {
		t.Error("an unchanged intercept was copied")
	}
}
