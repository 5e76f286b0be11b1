//go:build linux

package membership

import (
	"context"
	"errors"
	"log/slog"
	"slices"
	"strings"
	"testing"
	"testing/synctest"

	"go.uber.org/goleak"

	"trivet/cluster/consensus/replica"
	"trivet/internal/errs"
	"trivet/test/kit/errtest"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeCluster implements Raft and Servers. Server "a" is the leader.
type fakeCluster struct {
	*Manager
	members  []replica.Member
	names    map[string]string
	dead     map[string]bool
	behind   map[string]bool
	bundles  map[string][]string
	isLeader bool
	history  []string
	failNext error
	changed  func(desc string) // if set, called after each change
}

func newFakeCluster(ids ...string) *fakeCluster {
	c := &fakeCluster{names: make(map[string]string), dead: make(map[string]bool), behind: make(map[string]bool), isLeader: true}
	for _, id := range ids {
		c.members = append(c.members, replica.Member{ID: id, Address: "addr-" + id, Voter: true})
		c.names[id] = "name-" + id
	}
	c.Manager = NewManager(c, c, slog.New(slog.DiscardHandler))
	return c
}

func (c *fakeCluster) ID() string { return "a" }

func (c *fakeCluster) LeaderTerm() uint64 {
	if c.isLeader {
		return 1
	}
	return 0
}

func (c *fakeCluster) Members() []replica.Member {
	return slices.Clone(c.members)
}

func (c *fakeCluster) change(desc string, f func()) error {
	if err := c.failNext; err != nil {
		c.failNext = nil
		return err
	}
	c.history = append(c.history, desc)
	f()
	if c.changed != nil {
		c.changed(desc)
	}
	return nil
}

func (c *fakeCluster) AddNonvoter(_ context.Context, id, address string) error {
	return c.change("add "+id, func() { c.members = append(c.members, replica.Member{ID: id, Address: address}) })
}

func (c *fakeCluster) AddVoter(_ context.Context, id, _ string) error {
	return c.change("vote "+id, func() { findMember(c.members, id).Voter = true })
}

func (c *fakeCluster) RemoveMember(_ context.Context, id string) error {
	return c.change("remove "+id, func() {
		c.members = slices.DeleteFunc(c.members, func(m replica.Member) bool { return m.ID == id })
	})
}

func (*fakeCluster) CommitAddresses(context.Context) error { return nil }

func (c *fakeCluster) TransferLeadership(string, string) error { c.isLeader = false; return nil }

func (c *fakeCluster) Name(id string) string { return c.names[id] }
func (c *fakeCluster) Ping(_ context.Context, id, _ string) error {
	if c.dead[id] {
		return errors.New("unreachable")
	}
	return nil
}

func (c *fakeCluster) Bundles(ctx context.Context, id, address string) ([]string, error) {
	return c.bundles[id], c.Ping(ctx, id, address)
}

func (c *fakeCluster) Reached(ctx context.Context, id, address string, _ uint64) (bool, error) {
	return !c.behind[id], c.Ping(ctx, id, address)
}
func (c *fakeCluster) Revision() uint64                { return 1 }
func (c *fakeCluster) CommandVersion() uint32          { return 2 }
func (c *fakeCluster) Removed(context.Context, string) {}

var newcomer = Server{ID: "n", Name: "name-n", Address: "addr-n", CommandVersion: 2}

func TestJoin(t *testing.T) {
	for name, tc := range map[string]struct {
		server   Server
		replaces string
		want     []string
	}{
		"fourth server":       {server: newcomer, want: []string{"add n", "vote n"}},
		"replace dead server": {server: newcomer, replaces: "c", want: []string{"add n", "remove c", "vote n"}},
		"replace at same address": {
			server: Server{ID: "n", Name: "name-c", Address: "addr-c", CommandVersion: 2}, replaces: "c",
			want: []string{"remove c", "add n", "vote n"},
		},
	} {
		t.Run(name, func(t *testing.T) {
			c := newFakeCluster("a", "b", "c")
			c.dead["c"] = tc.replaces == "c"
			for range 2 { // the second call must be a no-op
				if err := c.Join(t.Context(), tc.server, tc.replaces); err != nil {
					t.Fatal(err)
				}
				if !slices.Equal(c.history, tc.want) {
					t.Fatalf("changes %v, want %v", c.history, tc.want)
				}
			}
		})
	}
}

func TestJoinErrors(t *testing.T) {
	for want, tc := range map[string]struct {
		change   func(c *fakeCluster, s *Server)
		replaces string
	}{
		"ALREADY_EXISTS: already exists with ID": {change: func(_ *fakeCluster, s *Server) { s.Name = "name-b" }},
		"FAILED_PRECONDITION: command version":   {change: func(_ *fakeCluster, s *Server) { s.CommandVersion = 1 }},
		"FAILED_PRECONDITION: still running":     {replaces: "c"},
		"QUORUM_AT_RISK":                         {change: func(c *fakeCluster, _ *Server) { c.dead["b"], c.dead["c"] = true, true }},
		"FAILED_PRECONDITION: maximum of":        {change: func(c *fakeCluster, _ *Server) { *c = *newFakeCluster("a", "b", "c", "d", "e") }},
	} {
		t.Run(want, func(t *testing.T) {
			c, s := newFakeCluster("a", "b", "c"), newcomer
			if tc.change != nil {
				tc.change(c, &s)
			}
			if err := c.Manager.Join(t.Context(), s, tc.replaces); !errtest.Is(err, want) {
				t.Errorf("Join() returned unexpected result: %v", err)
			}
			if slices.Contains(c.history, "vote n") {
				t.Errorf("unexpected changes: %v", c.history)
			}
		})
	}
}

func TestRemove(t *testing.T) {
	c := newFakeCluster("a", "b", "c")
	c.dead["c"] = true
	if err := c.Remove(t.Context(), "b", false); errs.Reason(err) != "QUORUM_AT_RISK" {
		t.Errorf("Remove(one of two live voters) = %v, want QUORUM_AT_RISK", err)
	}
	if err := c.Remove(t.Context(), "x", false); !errtest.Is(err, "NOT_FOUND: not in the configuration") {
		t.Errorf("Remove(unknown) = %v, want NOT_FOUND: not in the configuration", err)
	}
	if err := c.Remove(t.Context(), "b", true); err != nil || len(c.members) != 2 {
		t.Errorf("forced Remove() = %v, members = %v, want 2 members", err, c.members)
	}
	c = newFakeCluster("a", "b", "c")
	if err := c.Remove(t.Context(), "a", false); !errors.Is(err, replica.ErrNotLeader) || c.isLeader || len(c.history) != 0 {
		t.Errorf("Remove(leader) = %v, leader = %v, changes = %v, want only a transfer", err, c.isLeader, c.history)
	}
	c = newFakeCluster("a")
	if err := c.Remove(t.Context(), "a", true); !errtest.Is(err, "FAILED_PRECONDITION: only voter") {
		t.Errorf("Remove(last voter) = %v, want FAILED_PRECONDITION: only voter", err)
	}
}

// The previous leader died between adding the server and promoting it.
func TestInterruptedJoinIsCompleted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster("a", "b", "c")
		c.members = append(c.members, replica.Member{ID: "n", Address: "addr-n"})
		ctx, cancel := context.WithTimeout(t.Context(), 3*promoteInterval)
		defer cancel()
		c.Run(ctx)
		if !slices.Equal(c.history, []string{"vote n"}) {
			t.Errorf("unexpected changes: %v", c.history)
		}
	})
}

func TestLaggingServerIsNotPromoted(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster("a", "b", "c")
		c.behind["n"] = true
		if err := c.Join(t.Context(), newcomer, ""); !errtest.Is(err, "DEADLINE_EXCEEDED: did not catch up") {
			t.Errorf("Join() returned unexpected result: %v", err)
		}
		if !slices.Equal(c.history, []string{"add n"}) {
			t.Errorf("unexpected changes: %v", c.history)
		}
	})
}

func TestChangesWaitForBundles(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c := newFakeCluster("a", "b", "c")
		c.bundles = map[string][]string{"a": {"x", "y"}, "b": {"x"}, "c": {"x", "y"}}
		if err := c.Remove(t.Context(), "c", false); !errtest.Is(err, "DEADLINE_EXCEEDED: module bundles") {
			t.Errorf("Remove() leaving one copy = %v, want DEADLINE_EXCEEDED: module bundles", err)
		}
		d := Server{ID: "d", Name: "name-d", Address: "addr-d", CommandVersion: 2}
		if err := c.Join(t.Context(), d, ""); !errtest.Is(err, "DEADLINE_EXCEEDED: module bundles") || countVoters(c.members) != 3 {
			t.Errorf("Join() without bundles = %v with members %v, want DEADLINE_EXCEEDED: module bundles and 3 voters", err, c.members)
		}
		c.bundles["d"] = c.bundles["a"]
		if err := errors.Join(c.Join(t.Context(), d, ""), c.Remove(t.Context(), "c", false)); err != nil {
			t.Errorf("after copying the bundles: %v", err)
		}
	})
}

func TestTransferThatAThirdServerWinsFails(t *testing.T) {
	for target, want := range map[string]string{"": "", "b": "", "c": "ABORTED: went to B instead of C"} {
		if err := checkWinner("b", target, strings.ToUpper); (err == nil) != (want == "") || !errtest.Is(err, want) {
			t.Errorf("transfer to %q: got %v, want %q", target, err, want)
		}
	}
}
