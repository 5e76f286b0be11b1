//go:build linux

package control

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	"trivet/internal/errs"
	nodev1 "trivet/proto/trivet/node/v1"
	"trivet/test/kit/errtest"
)

// newState returns a desired state of cluster "a" with an agent for each pod UID.
func newState(epoch, term, revision uint64, uids ...string) *nodev1.DesiredState {
	o := &nodev1.DesiredState{Fence: &nodev1.Fence{ClusterId: "a", RestoreEpoch: epoch, Term: term, Revision: revision}}
	for _, uid := range uids {
		o.Agents = append(o.Agents, &nodev1.AgentAssignment{Namespace: "default", Workload: "echo", PodUid: uid})
	}
	return o
}

func openStore(t *testing.T, dir string) *FenceStore {
	t.Helper()
	s, err := OpenFenceStore(dir)
	if err != nil {
		t.Fatal(err)
	}
	return s
}

func TestFenceStoreKeepsNewestState(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := openStore(t, dir)
	if s.Last() != nil {
		t.Fatalf("Last() of a new store = %v, want nil", s.Last())
	}
	foreign := newState(9, 9, 9)
	foreign.Fence.ClusterId = "b"
	unfenced := newState(9, 9, 9)
	unfenced.Fence.ClusterId = ""
	for i, step := range []struct {
		desired *nodev1.DesiredState
		reason  string
	}{
		{newState(0, 3, 10, "x"), ""},
		{newState(0, 3, 10, "x"), ""}, // an equal fence is accepted
		{newState(0, 3, 9), ReasonStaleFence},
		{newState(0, 2, 99), ReasonStaleFence},
		{newState(0, 4, 1), ""},      // the term outranks the revision
		{newState(1, 1, 1, "y"), ""}, // the epoch outranks the term
		{newState(0, 9, 9), ReasonStaleFence},
		{foreign, ReasonForeignCluster},
		{unfenced, ReasonStaleFence},
	} {
		if got := errs.Reason(s.Accept(step.desired)); got != step.reason {
			t.Errorf("step %d: reason %q, want %q", i, got, step.reason)
		}
	}
	want := newState(1, 1, 1, "y")
	if d := cmp.Diff(want, s.Last(), protocmp.Transform()); d != "" {
		t.Errorf("desired state mismatch (-want +got):\n%s", d)
	}
	// The state survives a restart.
	next := openStore(t, dir)
	if d := cmp.Diff(want, next.Last(), protocmp.Transform()); d != "" {
		t.Errorf("Last() after reopening (-want +got):\n%s", d)
	}
	if got := errs.Reason(next.Accept(newState(0, 9, 9))); got != ReasonStaleFence {
		t.Errorf("Accept(stale) after reopening: reason %q, want STALE_FENCE", got)
	}
}

func TestOpenCorruptFenceStore(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	if err := os.WriteFile(filepath.Join(dir, stateFile), []byte("{\"fence\": "), 0o600); err != nil {
		t.Fatal(err)
	}
	_, err := OpenFenceStore(dir)
	if e := errs.From(err); e == nil || !errtest.Is(e, "DATA_LOSS: parse desired state") || e.Hint == "" {
		t.Errorf("OpenFenceStore() = %v, want DATA_LOSS: parse desired state with a hint", err)
	}
}

func TestInterceptsAreNotStored(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	s := openStore(t, dir)
	for revision, session := range []string{"first", "second"} {
		desired := newState(0, 1, uint64(revision), "x")
		desired.Intercepts = []*nodev1.Intercept{{SessionId: session}}
		if err := s.Accept(desired); err != nil {
			t.Fatal(err)
		}
	}
	// The second state would have left its revision if it had been written.
	stored := openStore(t, dir)
	if d := cmp.Diff(newState(0, 1, 0, "x"), stored.Last(), protocmp.Transform()); d != "" {
		t.Errorf("stored state (-want +got):\n%s", d)
	}
}
