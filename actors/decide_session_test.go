package actors

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	agentKind  = commandv1.SessionKind_SESSION_KIND_AGENT
	clientKind = commandv1.SessionKind_SESSION_KIND_CLIENT
	legacy     = commandv1.Generation_GENERATION_LEGACY
	modern     = commandv1.Generation_GENERATION_MODERN
)

// at returns the instant that many seconds after the leader's start.
func at(seconds float64) instant { return instant(seconds * float64(time.Second)) }

func TestDecideSession(t *testing.T) {
	lim := DefaultLimits()
	agent := &commandv1.SessionRow{Id: "agent:1", Kind: agentKind, Generation: modern, ModifyRevision: 7}
	legacyAgent := &commandv1.SessionRow{Id: "agent:2", Kind: agentKind, Generation: legacy, ModifyRevision: 7}
	client := &commandv1.SessionRow{Id: "c", Kind: clientKind, ModifyRevision: 7}
	tick := sessionEvent{Kind: sessionTick}

	for _, tc := range []struct {
		name  string
		row   *commandv1.SessionRow
		state sessionState
		now   instant
		ev    sessionEvent
		want  sessionState
		// At most one of the following is set.
		expire bool
		wake   time.Duration
		done   bool
	}{
		{
			name: "agent before its deadline",
			row:  agent, state: sessionState{LastSeen: at(10)}, now: at(20), ev: tick,
			want: sessionState{LastSeen: at(10)}, wake: 60*time.Second + 1,
		},
		{
			name: "agent at its deadline",
			row:  agent, state: sessionState{LastSeen: at(10)}, now: at(80), ev: tick,
			want: sessionState{LastSeen: at(10)}, wake: 1,
		},
		{
			name: "agent after its deadline",
			row:  agent, state: sessionState{LastSeen: at(10)}, now: at(80) + 1, ev: tick,
			want: sessionState{LastSeen: at(10), InFlight: 7}, expire: true,
		},
		{
			name: "legacy agent at its deadline",
			row:  legacyAgent, state: sessionState{LastSeen: at(10)}, now: at(25), ev: tick,
			want: sessionState{LastSeen: at(10)}, wake: 1,
		},
		{
			name: "legacy agent after its deadline",
			row:  legacyAgent, state: sessionState{LastSeen: at(10)}, now: at(25) + 1, ev: tick,
			want: sessionState{LastSeen: at(10), InFlight: 7}, expire: true,
		},
		{
			name: "client at its deadline",
			row:  client, state: sessionState{LastSeen: at(10)}, now: at(10 + 86400), ev: tick,
			want: sessionState{LastSeen: at(10)}, wake: 1,
		},
		{
			name: "client after its deadline",
			row:  client, state: sessionState{LastSeen: at(10)}, now: at(10+86400) + 1, ev: tick,
			want: sessionState{LastSeen: at(10), InFlight: 7}, expire: true,
		},
		{
			name: "closing streams does not affect a client",
			row:  client, state: sessionState{LastSeen: at(10)}, now: at(20), ev: sessionEvent{Kind: sessionEnded},
			want: sessionState{LastSeen: at(10), Ended: true, EndedAt: at(20)}, wake: 86390*time.Second + 1,
		},
		{
			name: "late heartbeat prevents expiry",
			row:  agent, state: sessionState{LastSeen: at(10)}, now: at(100), ev: sessionEvent{Kind: sessionTouched, At: at(100)},
			want: sessionState{LastSeen: at(100)}, wake: 70*time.Second + 1,
		},
		{
			name: "old activity does not move LastSeen back",
			row:  client, state: sessionState{LastSeen: at(100)}, now: at(110), ev: sessionEvent{Kind: sessionTouched, At: at(50)},
			want: sessionState{LastSeen: at(100)}, wake: 86390*time.Second + 1,
		},
		{
			name: "ended by the peer: 15 s are left",
			row:  agent, state: sessionState{LastSeen: at(10)}, now: at(20), ev: sessionEvent{Kind: sessionEnded},
			want: sessionState{LastSeen: at(10), Ended: true, EndedAt: at(20)}, wake: 15*time.Second + 1,
		},
		{
			name: "ended by the peer: deadline is not extended",
			row:  agent, state: sessionState{LastSeen: at(10)}, now: at(75), ev: sessionEvent{Kind: sessionEnded},
			want: sessionState{LastSeen: at(10), Ended: true, EndedAt: at(75)}, wake: 5*time.Second + 1,
		},
		{
			name: "ended by the peer: a Remain starts the 15 s again",
			row:  agent, state: sessionState{LastSeen: at(10), Ended: true, EndedAt: at(20)}, now: at(30),
			ev:   sessionEvent{Kind: sessionTouched, At: at(30)},
			want: sessionState{LastSeen: at(30), Ended: true, EndedAt: at(20)}, wake: 15*time.Second + 1,
		},
		{
			name: "ended by the peer: after the deadline",
			row:  agent, state: sessionState{LastSeen: at(10), Ended: true, EndedAt: at(20)}, now: at(35) + 1, ev: tick,
			want: sessionState{LastSeen: at(10), Ended: true, EndedAt: at(20), InFlight: 7}, expire: true,
		},
		{
			name: "new stream restores the deadline",
			row:  agent, state: sessionState{LastSeen: at(10), Ended: true, EndedAt: at(20)}, now: at(34),
			ev:   sessionEvent{Kind: sessionAttached},
			want: sessionState{LastSeen: at(10), EndedAt: at(20)}, wake: 46*time.Second + 1,
		},
		{
			name: "row change counts as a heartbeat",
			row:  agent, state: sessionState{LastSeen: at(10), Ended: true, EndedAt: at(20)}, now: at(34),
			ev:   sessionEvent{Kind: sessionChanged},
			want: sessionState{LastSeen: at(34), EndedAt: at(20)}, wake: 70*time.Second + 1,
		},
		{
			name: "inherited session keeps its first period",
			row:  agent, state: sessionState{Inherited: true}, now: at(5), ev: sessionEvent{Kind: sessionEnded},
			want: sessionState{Inherited: true, Ended: true, EndedAt: at(5)}, wake: 65*time.Second + 1,
		},
		{
			name: "inherited session expires after one period",
			row:  agent, state: sessionState{Inherited: true}, now: at(70) + 1, ev: tick,
			want: sessionState{Inherited: true, InFlight: 7}, expire: true,
		},
		{
			name: "one expiry at a time",
			row:  agent, state: sessionState{LastSeen: at(10), InFlight: 7}, now: at(100), ev: tick,
			want: sessionState{LastSeen: at(10), InFlight: 7},
		},
		{
			name: "unknown outcome backs off",
			row:  agent, state: sessionState{LastSeen: at(10), InFlight: 7}, now: at(100),
			ev:   sessionEvent{Kind: sessionExpiryDone, Outcome: outcomeUnknown},
			want: sessionState{LastSeen: at(10), Failures: 1, RetryAt: at(100).add(backoff(&lim, "agent:1", 1))},
			wake: backoff(&lim, "agent:1", 1),
		},
		{
			name: "after the backoff",
			row:  agent, state: sessionState{LastSeen: at(10), Failures: 1, RetryAt: at(101)}, now: at(101), ev: tick,
			want: sessionState{LastSeen: at(10), Failures: 1, RetryAt: at(101), InFlight: 7}, expire: true,
		},
		{
			name:  "gone",
			state: sessionState{LastSeen: at(10), InFlight: 7}, now: at(100),
			ev:   sessionEvent{Kind: sessionExpiryDone, Outcome: outcomeApplied},
			want: sessionState{LastSeen: at(10), Failures: 1}, done: true,
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			got, d := decideSession(tc.row, tc.state, tc.now, tc.ev, &lim)
			if diff := cmp.Diff(tc.want, got); diff != "" {
				t.Errorf("state differs (-want +got):\n%s", diff)
			}
			want := decision{Wake: tc.wake, Done: tc.done}
			if tc.expire {
				want.Commands = []*commandv1.Command{{Op: &commandv1.Command_ExpireSessions{
					ExpireSessions: &commandv1.ExpireSessions{Items: []*commandv1.ExpireSessions_Item{
						{SessionId: tc.row.Id, SeenModifyRevision: tc.row.ModifyRevision},
					}},
				}}}
			}
			if diff := cmp.Diff(want, d, protocmp.Transform()); diff != "" {
				t.Errorf("decision differs (-want +got):\n%s", diff)
			}
		})
	}
}

func TestBackoffGrowsWithinItsBounds(t *testing.T) {
	lim := DefaultLimits()
	last := time.Duration(0)
	for failures := 1; failures < 100; failures++ {
		d := backoff(&lim, "key", failures)
		if d < last {
			t.Errorf("failure %d: %v is shorter than %v before", failures, d, last)
		}
		if low, high := lim.RetryMin*4/5, lim.RetryMax*6/5; d < low || d > high {
			t.Errorf("failure %d: %v outside %v..%v", failures, d, low, high)
		}
		last = d
	}
	if a, b := backoff(&lim, "a", 3), backoff(&lim, "b", 3); a == b {
		t.Errorf("backoff = %v for both keys, want jitter", a)
	}
}
