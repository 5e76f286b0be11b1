//go:build linux

package replica

import (
	"testing"
	"testing/synctest"
	"time"

	"github.com/hashicorp/raft"
)

// newQuietGate returns a gate whose follower "a" has accepted the request.
func newQuietGate() (*idleGate, *raft.AppendEntriesRequest) {
	g, req := newIdleGate(nil), &raft.AppendEntriesRequest{Term: 2, PrevLogEntry: 7, LeaderCommitIndex: 7}
	g.noteStoring(7)
	g.observe("a", req, true)
	return g, req
}

func TestNewsIsNotDelayed(t *testing.T) {
	type request = raft.AppendEntriesRequest
	for name, tt := range map[string]struct {
		follower  raft.ServerID
		lastIndex uint64
		req       request
	}{
		"heartbeat":         {"a", 7, request{Term: 2}},
		"other follower":    {"b", 7, request{Term: 2, PrevLogEntry: 7, LeaderCommitIndex: 7}},
		"later term":        {"a", 7, request{Term: 3, PrevLogEntry: 7, LeaderCommitIndex: 7}},
		"write in progress": {"a", 8, request{Term: 2, PrevLogEntry: 7, LeaderCommitIndex: 7}},
		"entry":             {"a", 8, request{Term: 2, PrevLogEntry: 7, LeaderCommitIndex: 7, Entries: []*raft.Log{{Index: 8}}}},
		"commit to come":    {"a", 8, request{Term: 2, PrevLogEntry: 8, LeaderCommitIndex: 7}},
		"commit":            {"a", 8, request{Term: 2, PrevLogEntry: 8, LeaderCommitIndex: 8}},
	} {
		g, _ := newQuietGate()
		g.noteStoring(tt.lastIndex)
		if g.wait(tt.follower, &tt.req) {
			t.Errorf("%s: the request was delayed", name)
		}
	}
}

func TestRepetitionWaitsForNews(t *testing.T) {
	heartbeat := &raft.AppendEntriesRequest{Term: 2}
	const eventTime = idleInterval / 10
	for name, tt := range map[string]struct {
		event func(*idleGate)
		want  time.Duration
	}{
		"write":                  {func(g *idleGate) { g.noteStoring(8) }, eventTime},
		"follower restarts":      {func(g *idleGate) { g.observe("a", heartbeat, false) }, eventTime},
		"heartbeat":              {func(g *idleGate) { g.observe("a", heartbeat, true) }, idleInterval},
		"other follower is dead": {func(g *idleGate) { g.observe("b", heartbeat, false) }, idleInterval},
	} {
		synctest.Test(t, func(t *testing.T) {
			g, req := newQuietGate()
			start := time.Now()
			time.AfterFunc(eventTime, func() { tt.event(g) })
			g.wait("a", req)
			if got := time.Since(start); got != tt.want {
				t.Errorf("%s: delayed for %s of simulated time, want %s", name, got, tt.want)
			}
		})
	}
}
