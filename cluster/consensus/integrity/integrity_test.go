//go:build linux

package integrity_test

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"testing"

	"go.uber.org/goleak"

	"trivet/cluster/consensus/integrity"
	"trivet/fsm"
	_ "trivet/test/kit/strict"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fixture is the Monitor of server "a", with fake peers.
type fixture struct {
	*integrity.Monitor
	local     fakeHistory
	voters    []string
	reports   map[string]integrity.Report
	leader    string
	repairs   []string
	repairErr map[string]error
	onRepair  func()
}

func newFixture() *fixture {
	f := &fixture{voters: []string{"a", "b", "c"}, reports: make(map[string]integrity.Report), repairErr: make(map[string]error)}
	f.Monitor = integrity.New(integrity.Config{
		Self: "a", History: &f.local, Peers: f, Logger: slog.New(slog.DiscardHandler),
		Leader: func() string { return f.leader },
		Repair: func(_ context.Context, from string) error {
			f.repairs = append(f.repairs, from)
			if f.onRepair != nil {
				f.onRepair()
			}
			return f.repairErr[from]
		},
	})
	return f
}

// fakeHistory holds a single digest.
type fakeHistory struct {
	at       fsm.DigestAt
	migrated bool
}

func (h *fakeHistory) Digests(uint64) []fsm.DigestAt { return []fsm.DigestAt{h.at} }
func (h *fakeHistory) IsMigrated() bool              { return h.migrated }
func (h *fakeHistory) Root() *fsm.Root               { return fsm.New(fsm.Options{}).Root() }

func (f *fixture) Voters() []string { return f.voters }
func (f *fixture) Digests(_ context.Context, id string, _ uint64) (integrity.Report, error) {
	report, ok := f.reports[id]
	if !ok {
		return report, errors.New("unreachable")
	}
	return report, nil
}

// setDigest sets the digest that a peer reports.
func (f *fixture) setDigest(id string, revision uint64, digest byte) {
	f.reports[id] = integrity.Report{ID: id, Schema: fsm.SchemaVersion, Digests: []fsm.DigestAt{{Revision: revision, Digest: [32]byte{digest}}}}
}

func TestCompare(t *testing.T) {
	for name, tc := range map[string]struct {
		b, c               byte // peer digests; 0 means unreachable
		diverged, disputed bool
	}{
		"all equal":                   {b: 1, c: 1},
		"one down":                    {b: 1},
		"peer diverged":               {b: 1, c: 2},
		"local server diverged":       {b: 2, c: 2, diverged: true},
		"no majority":                 {b: 2, c: 3, disputed: true},
		"only reachable peer differs": {b: 2, disputed: true},
		"no peer reachable":           {},
	} {
		t.Run(name, func(t *testing.T) {
			f := newFixture()
			f.local.at = fsm.DigestAt{Revision: 10, Digest: [32]byte{1}}
			if tc.b != 0 {
				f.setDigest("b", 10, tc.b)
			}
			if tc.c != 0 {
				f.setDigest("c", 10, tc.c)
			}
			f.Compare(t.Context())
			if s := f.Status(); s.Diverged != tc.diverged || s.Disputed != tc.disputed || f.Diverged() != tc.diverged {
				t.Errorf("unexpected status: %+v", s)
			}
			if got := len(f.repairs) > 0; got != tc.diverged {
				t.Errorf("unexpected repair sources: %v", f.repairs)
			}
		})
	}
}

func TestOnlyEqualRevisionsAndSchemasAreCompared(t *testing.T) {
	f := newFixture()
	f.local.at = fsm.DigestAt{Revision: 10, Digest: [32]byte{1}}
	f.setDigest("b", 11, 2)
	f.setDigest("c", 10, 2)
	c := f.reports["c"]
	c.Schema++
	f.reports["c"] = c
	f.Compare(t.Context())
	if s := f.Status(); s.Diverged || s.Disputed {
		t.Errorf("unexpected status: %+v", s)
	}
}

func TestMigratedStateGivesWayToLeader(t *testing.T) {
	for _, confirmed := range []bool{false, true} {
		f := newFixture()
		f.leader, f.local = "c", fakeHistory{at: fsm.DigestAt{Revision: 10, Digest: [32]byte{1}}, migrated: true}
		if confirmed {
			f.setDigest("c", 10, 1)
			f.Compare(t.Context())
		}
		f.setDigest("b", 10, 2)
		f.setDigest("c", 10, 3)
		f.Compare(t.Context())
		if adopted := slices.Equal(f.repairs, []string{"c"}); adopted == confirmed || f.Status().Disputed != confirmed {
			t.Errorf("confirmed = %t: repair sources = %v, status = %+v", confirmed, f.repairs, f.Status())
		}
	}
}

func TestRepair(t *testing.T) {
	f := newFixture()
	f.leader = "a"
	f.local.at = fsm.DigestAt{Revision: 10, Digest: [32]byte{1}}
	f.setDigest("b", 10, 2)
	f.setDigest("c", 10, 2)
	for _, id := range []string{"b", "c"} {
		f.repairErr[id] = errors.New("busy")
		if id == "c" {
			f.repairErr[id] = nil
		}
	}
	f.onRepair = func() {
		if f.leader == "a" {
			t.Error("state was replaced before stepping down")
		}
		f.local.at.Digest = [32]byte{2}
	}
	f.Compare(t.Context())
	f.leader = "b"
	f.Compare(t.Context())
	if !f.Diverged() || !slices.Contains(f.repairs, "c") {
		t.Fatalf("diverged = %v, repair sources = %v, want true and c", f.Diverged(), f.repairs)
	}
	f.Compare(t.Context())
	if f.Diverged() || f.Status().Compared != 10 {
		t.Errorf("Status() after repair = %+v, want a match at revision 10", f.Status())
	}
	if mismatches, repairs := f.Counts(); mismatches != 2 || repairs != 1 {
		t.Errorf("Counts() = %d, %d, want 2, 1", mismatches, repairs)
	}
}
