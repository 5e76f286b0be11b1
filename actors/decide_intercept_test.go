package actors

import (
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/testing/protocmp"

	commandv1 "trivet/proto/trivet/command/v1"
)

const (
	dispActive  = commandv1.Disposition_DISPOSITION_ACTIVE
	dispWaiting = commandv1.Disposition_DISPOSITION_WAITING
	dispNoAgent = commandv1.Disposition_DISPOSITION_NO_AGENT
	dispError   = commandv1.Disposition_DISPOSITION_AGENT_ERROR

	ownerPresent  = commandv1.OwnerState_OWNER_STATE_PRESENT
	ownerAway     = commandv1.OwnerState_OWNER_STATE_AWAY
	ownerRearming = commandv1.OwnerState_OWNER_STATE_REARMING
)

func TestDecideIntercept(t *testing.T) {
	lim := DefaultLimits()
	wall := time.Date(2026, 3, 1, 12, 0, 0, 0, time.UTC)
	row := func(d commandv1.Disposition, o commandv1.OwnerState) *commandv1.InterceptRow {
		return &commandv1.InterceptRow{Id: "c:web", Disposition: d, OwnerState: o, Message: "m", ModifyRevision: 9}
	}
	leased := func(left time.Duration, d commandv1.Disposition, o commandv1.OwnerState) *commandv1.InterceptRow {
		r := row(d, o)
		r.LeaseUntil = wall.Add(left).UnixNano()
		return r
	}
	present := func(since instant) interceptEvent {
		return interceptEvent{Owner: owner{Present: true, Since: since}, Wall: wall}
	}
	absent := func(since instant) interceptEvent {
		return interceptEvent{Owner: owner{Since: since}, Wall: wall}
	}
	withOutcome := func(ev interceptEvent, o outcome) interceptEvent {
		ev.Outcome = o
		return ev
	}
	// seen returns the state after a decision about an inherited row.
	seen := func(d commandv1.Disposition) interceptState {
		return interceptState{Known: true, Disposition: d}
	}
	inFlight := func(m interceptState, revision uint64) interceptState {
		m.Proposal.inFlight, m.ProposedAt = true, revision
		return m
	}
	failed := func(m interceptState, n int, retryAt instant) interceptState {
		m.Proposal.failures, m.Proposal.retryAt = n, retryAt
		return m
	}
	pause := backoff(&lim, "c:web", 1)

	for _, tc := range []struct {
		name    string
		row     *commandv1.InterceptRow
		state   interceptState
		now     instant
		ev      interceptEvent
		want    interceptState
		set     commandv1.OwnerState // wanted owner state; unspecified: no command
		remove  bool
		wake    time.Duration
		effects []effect
		done    bool
	}{
		{
			name: "owner present",
			row:  row(dispActive, ownerPresent), now: at(30), ev: present(at(1)), want: seen(dispActive),
		},
		{
			name: "within the failover grace period",
			row:  row(dispActive, ownerPresent), now: at(6), ev: absent(0), want: seen(dispActive), wake: 4 * time.Second,
		},
		{
			name: "after the failover grace period",
			row:  row(dispActive, ownerPresent), now: at(10), ev: absent(0),
			want: inFlight(seen(dispActive), 9), set: ownerAway, effects: []effect{effectOwnerAway},
		},
		{
			name: "owner lost: 5 s of grace",
			row:  row(dispActive, ownerPresent), now: at(34), ev: absent(at(30)), want: seen(dispActive), wake: time.Second,
		},
		{
			name: "owner lost for 5 s",
			row:  row(dispActive, ownerPresent), now: at(35), ev: absent(at(30)),
			want: inFlight(seen(dispActive), 9), set: ownerAway, effects: []effect{effectOwnerAway},
		},
		{
			name: "owner lost while waiting for review",
			row:  row(dispWaiting, ownerPresent), now: at(35), ev: absent(at(30)),
			want: inFlight(seen(dispWaiting), 9), set: ownerAway, effects: []effect{effectOwnerAway},
		},
		{
			name: "owner lost again while re-arming",
			row:  row(dispActive, ownerRearming), now: at(35), ev: absent(at(30)),
			want: inFlight(seen(dispActive), 9), set: ownerAway, effects: []effect{effectOwnerAway},
		},
		{
			name: "owner lost without an agent",
			row:  row(dispNoAgent, ownerPresent), now: at(60), ev: absent(at(30)), want: seen(dispNoAgent),
		},
		{
			name: "owner lost in an error state",
			row:  row(dispError, ownerPresent), now: at(60), ev: absent(at(30)), want: seen(dispError),
		},
		{
			name: "agent arrives after the owner was lost",
			row:  row(dispWaiting, ownerPresent), state: seen(dispNoAgent), now: at(60), ev: absent(at(30)),
			want: inFlight(seen(dispWaiting), 9), set: ownerAway, effects: []effect{effectAgentsBack, effectOwnerAway},
		},
		{
			name: "grace period starts at creation",
			row:  row(dispWaiting, ownerPresent), state: interceptState{FirstSeen: at(100)}, now: at(101), ev: absent(0),
			want: interceptState{FirstSeen: at(100), Known: true, Disposition: dispWaiting}, wake: 4 * time.Second,
		},
		{
			name: "away already",
			row:  row(dispActive, ownerAway), now: at(60), ev: absent(at(30)), want: seen(dispActive),
		},
		{
			name: "owner back: an agent has to approve again",
			row:  row(dispActive, ownerAway), now: at(60), ev: present(at(59)),
			want: inFlight(seen(dispActive), 9), set: ownerRearming, effects: []effect{effectOwnerBack},
		},
		{
			name: "owner back: no agent had approved",
			row:  row(dispWaiting, ownerAway), now: at(60), ev: present(at(59)),
			want: inFlight(seen(dispWaiting), 9), set: ownerPresent, effects: []effect{effectOwnerBack},
		},
		{
			name: "owner back right after a failover",
			row:  row(dispActive, ownerAway), now: at(1), ev: present(at(1)),
			want: inFlight(seen(dispActive), 9), set: ownerRearming, effects: []effect{effectOwnerBack},
		},
		{
			name: "rearming has no timeout",
			row:  row(dispActive, ownerRearming), now: at(600), ev: present(at(59)), want: seen(dispActive),
		},
		{
			name: "waiting has no timeout",
			row:  row(dispWaiting, ownerPresent), now: at(6000), ev: present(at(1)), want: seen(dispWaiting),
		},
		{
			name: "lease not expired",
			row:  leased(30*time.Second, dispActive, ownerPresent), now: at(60), ev: present(at(1)),
			want: seen(dispActive), wake: 30 * time.Second,
		},
		{
			name: "long lease is checked every minute",
			row:  leased(3*time.Hour, dispActive, ownerPresent), now: at(60), ev: present(at(1)),
			want: seen(dispActive), wake: time.Minute,
		},
		{
			name: "the sooner of lease and grace",
			row:  leased(2*time.Second, dispActive, ownerPresent), now: at(32), ev: absent(at(30)),
			want: seen(dispActive), wake: 2 * time.Second,
		},
		{
			name: "lease expires while the owner is away",
			row:  leased(0, dispNoAgent, ownerAway), now: at(60), ev: absent(at(1)),
			want: inFlight(seen(dispNoAgent), 9), remove: true, set: ownerAway, effects: []effect{effectLeaseEnded},
		},
		{
			name: "one command at a time",
			row:  row(dispActive, ownerPresent), state: inFlight(seen(dispActive), 9), now: at(60), ev: absent(at(30)),
			want: inFlight(seen(dispActive), 9),
		},
		{
			name: "proposal applied",
			row:  row(dispActive, ownerAway), state: inFlight(seen(dispActive), 8), now: at(60),
			ev: withOutcome(absent(at(30)), outcomeApplied), want: seen(dispActive),
		},
		{
			name: "owner returned during the proposal",
			row:  row(dispActive, ownerAway), state: inFlight(seen(dispActive), 8), now: at(60),
			ev:   withOutcome(present(at(59)), outcomeApplied),
			want: inFlight(seen(dispActive), 9), set: ownerRearming, effects: []effect{effectOwnerBack},
		},
		{
			name: "rejection after a row change is retried at once",
			row:  row(dispWaiting, ownerPresent), state: inFlight(seen(dispActive), 8), now: at(60),
			ev:   withOutcome(absent(at(30)), outcomeRejected),
			want: inFlight(seen(dispWaiting), 9), set: ownerAway, effects: []effect{effectOwnerAway},
		},
		{
			name: "other rejection backs off",
			row:  row(dispActive, ownerPresent), state: inFlight(seen(dispActive), 9), now: at(60),
			ev:   withOutcome(absent(at(30)), outcomeRejected),
			want: failed(seen(dispActive), 1, at(60).add(pause)), wake: pause,
		},
		{
			name: "unknown outcome backs off",
			row:  row(dispActive, ownerPresent), state: inFlight(seen(dispActive), 9), now: at(60),
			ev:   withOutcome(absent(at(30)), outcomeUnknown),
			want: failed(seen(dispActive), 1, at(60).add(pause)), wake: pause,
		},
		{
			name: "unknown outcome that had taken effect",
			row:  row(dispActive, ownerAway), state: inFlight(seen(dispActive), 8), now: at(60),
			ev:   withOutcome(absent(at(30)), outcomeUnknown),
			want: failed(seen(dispActive), 0, at(60).add(pause)),
		},
		{
			name: "hint does not shorten the backoff",
			row:  row(dispActive, ownerPresent), state: failed(seen(dispActive), 1, at(61)), now: at(60), ev: absent(at(30)),
			want: failed(seen(dispActive), 1, at(61)), wake: time.Second,
		},
		{
			name: "after the backoff",
			row:  row(dispActive, ownerPresent), state: failed(seen(dispActive), 1, at(61)), now: at(61), ev: absent(at(30)),
			want: inFlight(failed(seen(dispActive), 1, at(61)), 9), set: ownerAway, // the effect was logged on the first attempt
		},
		{
			name: "agents lost",
			row:  row(dispNoAgent, ownerPresent), state: seen(dispActive), now: at(60), ev: present(at(1)),
			want: seen(dispNoAgent), effects: []effect{effectAgentsLost},
		},
		{
			name:  "gone",
			state: seen(dispActive), now: at(60), ev: absent(0), want: seen(dispActive), done: true,
		},
	} {
		t.Run(tc.name, func(t *testing.T) {
			got, d := decideIntercept(tc.row, tc.state, tc.now, tc.ev, &lim)
			if !got.Proposal.inFlight {
				got.ProposedAt = 0 // it no longer matters
			}
			if diff := cmp.Diff(tc.want, got, cmp.AllowUnexported(proposalState{})); diff != "" {
				t.Errorf("state differs (-want +got):\n%s", diff)
			}
			want := decision{Wake: tc.wake, Effects: tc.effects, Done: tc.done}
			if tc.set != 0 || tc.remove {
				want.Commands = []*commandv1.Command{{Op: &commandv1.Command_SetIntercept{
					SetIntercept: &commandv1.SetIntercept{
						Id: tc.row.Id, SeenModifyRevision: tc.row.ModifyRevision,
						Disposition: tc.row.Disposition, Message: tc.row.Message,
						OwnerState: tc.set, Remove: tc.remove,
					},
				}}}
			}
			if diff := cmp.Diff(want, d, protocmp.Transform()); diff != "" {
				t.Errorf("decision differs (-want +got):\n%s", diff)
			}
		})
	}
}
