//go:build linux

package serverhealth

import (
	"fmt"
	"iter"
	"reflect"
	"slices"
	"testing"
	"time"

	"trivet/internal/health"
)

// A fault is something that can be wrong with one server.
type fault struct {
	name  string
	apply func(*Facts)
	// severity orders the faults as an operator would. It is independent of the ranks in the code.
	severity int
	// stalls lists the outcomes that the fault can keep from happening on its own server.
	stalls []Outcome
}

var throughLeader = []Outcome{Reads, Commits, Writes, Keepalives}

func hang(o Outcome, d time.Duration) func(*Facts) {
	return func(f *Facts) { f.Overdue[o], f.Unexplained[o] = d, d }
}

func delayWrites(d time.Duration) func(*Facts) {
	return func(f *Facts) { f.MeanWrite, f.LastWrite = max(f.MeanWrite, d), max(f.LastWrite, d) }
}

var faults = []fault{
	{name: "none", apply: func(*Facts) {}},
	{name: "warning about the clock", apply: func(f *Facts) { f.ClockSkew = max(f.ClockSkew, time.Second) }},
	{name: "warning about the disk", apply: delayWrites(200 * time.Millisecond)},
	{name: "past bug", apply: func(f *Facts) { f.HitBug = true }},
	{name: "late writes", apply: hang(Writes, 6*time.Second)},
	{name: "clock off", apply: func(f *Facts) { f.ClockSkew = max(f.ClockSkew, 5*time.Second) }, severity: 1},
	{name: "full disk", apply: func(f *Facts) { f.DiskFull = true }, severity: 1},
	{name: "slow disk", apply: delayWrites(600 * time.Millisecond), severity: 1},
	{name: "failing actors", apply: func(f *Facts) { f.ActorsFailing, f.HitBug = true, true }, severity: 2},
	{name: "hung reads", apply: hang(Reads, time.Minute), severity: 2},
	{name: "hung rechecks", apply: hang(Rechecks, time.Minute), severity: 2},
	{name: "unreachable", apply: func(f *Facts) { f.Unreachable = true }, severity: 3},
	{name: "failed disk", apply: func(f *Facts) { f.DiskFailed = true }, severity: 3, stalls: throughLeader},
	{name: "very slow disk", apply: delayWrites(1500 * time.Millisecond), severity: 3, stalls: throughLeader},
	{name: "frozen disk", apply: func(f *Facts) { f.PendingWrite = time.Minute }, severity: 3, stalls: throughLeader},
	{name: "wrong clock", apply: func(f *Facts) { f.ClockSkew = time.Hour }, severity: 4},
	{name: "halted", apply: func(f *Facts) { f.Halted = true }, severity: 4, stalls: throughLeader},
	{name: "diverged", apply: func(f *Facts) { f.Diverged = true }, severity: 4, stalls: throughLeader},
}

// A trio has the faults of three servers. Each has its own, and one that they share.
type trio struct {
	own    [3]fault
	shared fault
	// dead is the index of a server that does not answer, or -1.
	dead int
}

func (c trio) String() string {
	return fmt.Sprintf("%s | %s | %s, all with %s, and server %d dead", c.own[0].name, c.own[1].name, c.own[2].name, c.shared.name, c.dead)
}

// trios yields every combination. The first server leads, so the order of the other two does not matter unless one is dead.
func trios() iter.Seq[trio] {
	return func(yield func(trio) bool) {
		n := len(faults)
		for i := range n * n * n * n {
			a, b, c, shared := i%n, i/n%n, i/n/n%n, i/n/n/n
			own := [3]fault{faults[a], faults[b], faults[c]}
			if b <= c && !yield(trio{own, faults[shared], -1}) {
				return
			}
			if c == 0 && !yield(trio{own, faults[shared], 2}) {
				return
			}
		}
	}
}

func (c trio) facts(i int) (f Facts) {
	c.own[i].apply(&f)
	c.shared.apply(&f)
	return f
}

var ids = []string{"a", "b", "c"}

func (c trio) view(self, leader int) View {
	v := View{Facts: c.facts(self), Peers: map[string]Facts{}, Voters: 3, Leads: self == leader, CaughtUp: true, Timeout: time.Second}
	if !v.Halted {
		v.Leader = ids[leader]
	}
	for i := range ids {
		if i != self && i != c.dead {
			v.Peers[ids[i]] = c.facts(i)
		}
	}
	return v
}

func (c trio) canStall(server int, o Outcome) bool {
	return slices.Contains(c.own[server].stalls, o) || slices.Contains(c.shared.stalls, o)
}

func (c trio) severity(server int) int { return max(c.own[server].severity, c.shared.severity) }

func TestRules(t *testing.T) {
	rules := map[string]func(trio) error{
		"a warning changes nothing": checkWarnings, "the leadership moves once, to a better server": checkMoves,
		"a fault excuses only its own stall": checkExcuses, "an exit can help": checkExits, "someone campaigns": checkCampaigns,
	}
	for name, check := range rules {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			for c := range trios() {
				if err := check(c); err != nil {
					t.Fatalf("%s: %v", c, err)
				}
			}
		})
	}
}

func checkWarnings(c trio) error {
	// A slow disk of 200 ms is a warning, but it is no longer much faster than one of 600 ms. So it
	// may keep the leadership from moving, and only the server's own decision is compared.
	for i := range 2 {
		if name := c.own[i].name; name != "warning about the clock" && name != "warning about the disk" {
			continue
		}
		without := c
		without.own[i] = faults[0]
		if got, want := Decide(c.view(i, 0)), Decide(without.view(i, 0)); got != want {
			return fmt.Errorf("server %d decides %+v, but without its warning %+v", i, got, want)
		}
	}
	return nil
}

func checkMoves(c trio) error {
	d := Decide(c.view(0, 0))
	if d.Successor == "" {
		// A leader with a fault of its own must not stay beside a server without any.
		if c.own[0].severity > 0 && c.shared.name == "none" && c.own[1].name == "none" {
			return fmt.Errorf("the leader stays: %+v", d)
		}
		if d.Resign {
			return fmt.Errorf("the leader resigns without a successor: %+v", d)
		}
		return nil
	}
	next := slices.Index(ids, d.Successor)
	if next == c.dead || c.own[0].severity == 0 || reflect.DeepEqual(c.facts(0), c.facts(next)) {
		return fmt.Errorf("the leadership moves to %s for nothing", d.Successor)
	}
	// A disk that is as slow as the others counts for nothing, so only the servers' own faults are compared then.
	if c.severity(next) > c.severity(0) && c.own[next].severity >= c.own[0].severity && c.facts(next).slowestWrite() == 0 {
		return fmt.Errorf("the leadership moves to %s, which is worse", d.Successor)
	}
	if again := Decide(c.view(next, next)).Successor; again != "" {
		return fmt.Errorf("the leadership moves to %s, and then to %s", d.Successor, again)
	}
	return nil
}

func checkExcuses(c trio) error {
	leader, follower := Decide(c.view(0, 0)), Decide(c.view(1, 0))
	for o := range Outcomes {
		// A leader needs one of its followers' disks, and a follower needs its leader.
		lacksQuorum := c.canStall(1, o) && (c.dead == 2 || c.canStall(2, o))
		if leader.Excused[o] && !c.canStall(0, o) && !lacksQuorum {
			return fmt.Errorf("the leader is excused if %s", failures[o])
		}
		leaderIsSick := o != Rechecks && (c.facts(0).IsHalted() || slices.Max(new(c.facts(0)).Overdue[:Rechecks]) > 0)
		if follower.Excused[o] && !c.canStall(1, o) && !leaderIsSick {
			return fmt.Errorf("the follower is excused if %s", failures[o])
		}
		if (c.canStall(0, o) && !leader.Excused[o]) || (c.canStall(1, o) && !follower.Excused[o]) {
			return fmt.Errorf("a fault does not excuse that %s", failures[o])
		}
	}
	return nil
}

func checkExits(c trio) error {
	for i := range 2 {
		v := c.view(i, 0)
		d := Decide(v)
		hangs := v.Unexplained[Rechecks] > 0 || (v.Unexplained[Reads] > 0 && !d.Excused[Reads])
		if d.Exit != hangs || hangs != (d.State == health.Hung) || (hangs && (d.Serve || d.Ready || d.RenewLeases)) {
			return fmt.Errorf("server %d hangs: %t, and decides %+v", i, hangs, d)
		}
		v.Restarted = true
		if Decide(v).Exit {
			return fmt.Errorf("server %d exits again", i)
		}
	}
	return nil
}

// When the leader dies, the others must not both wait, and neither waits for a server with the same facts.
func checkCampaigns(c trio) error {
	if c.dead != 2 {
		return nil
	}
	a, b := Decide(c.view(0, 2)).Campaign, Decide(c.view(1, 2)).Campaign
	if isSame := c.own[0].name == c.own[1].name; (!a && !b) || (isSame && a != b) {
		return fmt.Errorf("the survivors campaign: %t and %t", a, b)
	}
	return nil
}

func TestFactsSurviveTheWire(t *testing.T) {
	var all Facts
	fields := reflect.ValueOf(&all).Elem()
	for i := range fields.NumField() {
		switch f := fields.Field(i); f.Kind() {
		case reflect.Bool:
			f.SetBool(true)
		case reflect.Array:
			f.Index(f.Len() - 1).SetInt(int64(i))
		default:
			f.SetInt(int64(i))
		}
	}
	if got := DecodeFacts(all.Encode()); got != all {
		t.Errorf("got %+v, want %+v", got, all)
	}
}

func TestOnlySoundServerWithoutLeaderUsesLastState(t *testing.T) {
	for name, tt := range map[string]struct {
		change func(*View)
		want   bool
	}{
		"follower":    {func(*View) {}, false},
		"catching up": {func(v *View) { v.CaughtUp = false }, false},
		"election":    {func(v *View) { v.Leader, v.Silence = "", v.Timeout }, false},
		"no leader":   {func(v *View) { v.Leader, v.Silence = "", time.Minute }, true},
		"cut off":     {func(v *View) { v.Leader, v.CutOff = "", true }, true},
		"halted":      {func(v *View) { v.Halted = true }, true},
		"diverged":    {func(v *View) { v.Leader, v.CutOff, v.Diverged = "", true, true }, false},
		"dropped":     {func(v *View) { v.Leader, v.CutOff, v.Excluded = "", true, true }, false},
	} {
		v := View{Timeout: time.Second, Leader: "other"}
		v.CaughtUp = true
		tt.change(&v)
		if got := Decide(v).UseLastState; got != tt.want {
			t.Errorf("%s: UseLastState = %t, want %t", name, got, tt.want)
		}
	}
}
