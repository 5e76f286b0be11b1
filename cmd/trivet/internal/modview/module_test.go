package modview_test

import (
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/cmd/trivet/internal/modview"
	modulev1 "trivet/proto/trivet/module/v1"
	_ "trivet/test/kit/strict"
)

// newHistory returns a module whose version 3 failed its wave, and whose version 4 a user took back.
func newHistory() *modulev1.Module {
	const done = modulev1.RolloutState_ROLLOUT_STATE_DONE
	waves := func(events uint64) []*modulev1.Wave {
		return []*modulev1.Wave{{Counts: &modulev1.Counts{Nodes: 1, Events: events}}}
	}
	return &modulev1.Module{
		Name: "m", Deployed: true, Digest: "sha256:bb", PreviousDigest: "sha256:aa", Selector: map[string]string{"zone": "a"},
		Versions: map[string]string{"sha256:aa": "1", "sha256:bb": "2", "sha256:cc": "3", "sha256:dd": "4"},
		Rollout:  &modulev1.Rollout{Digest: "sha256:bb", State: done, Rollback: true, EndTime: timestamppb.Now(), CreatedBy: "operator/bob", Waves: waves(0)},
		EarlierRollouts: []*modulev1.Rollout{
			{Digest: "sha256:dd", State: done, CreatedBy: "operator/ann"},
			{Digest: "sha256:cc", State: modulev1.RolloutState_ROLLOUT_STATE_ROLLED_BACK, CreatedBy: "operator/ann", Message: "trap\nstack"},
			{Digest: "sha256:bb", State: done, CreatedBy: "operator/ann", Waves: waves(7)},
			{Digest: "sha256:aa", State: done, Waves: waves(0)},
		},
	}
}

func TestHistory(t *testing.T) {
	var got []string
	for _, r := range modview.NewModule(newHistory()).History {
		got = append(got, strings.Join([]string{r.Version, r.By, r.Outcome, r.Detail}, "|"))
	}
	want := []string{
		"2|bob|restored|",
		"4|ann|rolled back|requested by bob",
		"3|ann|rolled back|trap",
		"2|ann|replaced|1 node, 7 events, 0 rows",
		"1|the servers' configuration|replaced|1 node, 0 events, 0 rows, so the version is untested",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("history (-want +got):\n%s", diff)
	}
}

func TestNewRollback(t *testing.T) {
	for to, want := range map[string]string{"": "sha256:aa", "4": "sha256:dd", "cc": "sha256:cc", "sha256:cc": "sha256:cc"} {
		req, err := modview.NewRollback(newHistory(), to)
		if err != nil || req.GetDigest() != want || !req.GetRollback() || req.GetSelector()["zone"] != "a" {
			t.Errorf("NewRollback(%q) = %v, %v; want a rollback to %s on the same nodes", to, req, err, want)
		}
	}
	for _, tc := range []struct {
		to, want string
		change   func(*modulev1.Module)
	}{
		{"9", "no earlier version", func(*modulev1.Module) {}},
		{"2", "no earlier version", func(*modulev1.Module) {}},
		{"", "no previous version", func(m *modulev1.Module) { m.PreviousDigest = "" }},
		{"", "not deployed", func(m *modulev1.Module) { m.Deployed = false }},
		{"", "in progress", func(m *modulev1.Module) { m.Rollout.EndTime = nil }},
	} {
		m := newHistory()
		tc.change(m)
		if _, err := modview.NewRollback(m, tc.to); err == nil || !strings.Contains(err.Error(), tc.want) {
			t.Errorf("NewRollback(%q) = %v, want %q", tc.to, err, tc.want)
		}
	}
}

// The name of a version is not taken for the start of a later digest.
func TestNewRollbackPrefersVersions(t *testing.T) {
	m := newHistory()
	m.EarlierRollouts[0].Digest = "sha256:1d"
	if req, err := modview.NewRollback(m, "1"); req.GetDigest() != "sha256:aa" {
		t.Errorf("NewRollback(1) = %v, %v; want version 1", req, err)
	}
}
