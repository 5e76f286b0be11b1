//go:build linux

package sim

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"trivet/actors"
)

// Options configures one run.
type Options struct {
	// Seed determines all random choices.
	Seed uint64
	// Chaos is the duration of the fault injection phase. Zero means 150 seconds.
	Chaos time.Duration
	// Faults limits the number of faults. Zero means no limit, and a negative value
	// means no faults. It does not limit the strikes. See [Simulator.Shrink].
	Faults int
	// Inject selects a deliberate bug.
	Inject Bug

	// until, if nonzero, ends the run early at this simulated time.
	until time.Duration
}

// chaos returns o.Chaos or its default.
func (o Options) chaos() time.Duration {
	if o.Chaos == 0 {
		return defaultChaos
	}
	return o.Chaos
}

// Bug is a deliberate defect that the invariant checks must detect.
type Bug int

// Bugs that can be injected.
const (
	// NoBug injects nothing.
	NoBug Bug = iota
	// AckEarly acknowledges writes before they are replicated.
	AckEarly
	// NoDedupe applies a repeated write again.
	NoDedupe
	// LoseHints hides intercept changes from the projector.
	LoseHints
	// ExpireEarly expires agents after a tenth of their timeout.
	ExpireEarly
	// NoFence applies commands of an old term.
	NoFence
	// SkipEvent drops watch events.
	SkipEvent
	// LoseEntry skips a log entry on one server.
	LoseEntry
	// VoteForOld elects servers that lack committed entries.
	VoteForOld
	// StickyOwner never reports closed streams to the leader.
	StickyOwner
	// SkipLeaderCheck acknowledges keepalives without confirming leadership.
	SkipLeaderCheck
	// LoseCounts drops the counts from the nodes' reports, so that a wave is judged without them.
	LoseCounts
	// PassLeadership hands the leadership on for any fault, even to a server that has the same.
	PassLeadership
	numBugs
)

var bugNames = [numBugs]string{
	"none", "ack-early", "no-dedupe", "lose-hints", "expire-early", "no-fence", "skip-event",
	"lose-entry", "vote-for-old", "sticky-owner", "skip-leader-check", "lose-counts", "pass-leadership",
}

// String returns the name of the bug.
func (b Bug) String() string {
	if b < 0 || b >= numBugs {
		return fmt.Sprintf("Bug(%d)", int(b))
	}
	return bugNames[b]
}

// ParseBug returns the bug with a name.
func ParseBug(name string) (Bug, error) {
	i := slices.Index(bugNames[:], name)
	if i < 0 {
		return NoBug, fmt.Errorf("unknown bug %q; valid bugs are %s", name, strings.Join(bugNames[1:], ", "))
	}
	return Bug(i), nil
}

// Result is the outcome of a run.
type Result struct {
	Seed uint64
	// At is the simulated time at the end.
	At time.Duration
	// Failure describes the first violation. It is empty if the run passed.
	Failure string
	// Story holds the faults and the changes of leader, and then the last events in full.
	Story []string
	// Hash is a hash of the whole run.
	Hash uint64
	Counts
}

// Counts records what a run exercised.
type Counts struct {
	// Steps is the number of scheduling decisions.
	Steps uint64
	// Faults is the number of faults.
	Faults int
	// Event counts; see fields for their labels.
	Elections, StaleLeaders, Truncated, Installs, Snapshots, Restarts, Pauses, Partitions int
	Commands, Repeated, Fenced, Unknown, Acked, NotAcked                                  int
	Touches, Expired, Intercepts, Away, Conflicts, Active, Batches, Resyncs, Moves        int
	ActorCrashes, Escalations, Handovers, RolledOut, RolledBack                           int
	Restores, Rebuilds, Replacements, Recoveries, OldCopies                               int
	// Strikes counts the faults within each operation.
	Strikes [numOperations]int
}

// Add adds o to c.
func (c *Counts) Add(o Counts) {
	c.Steps += o.Steps
	for i, p := range c.fields() {
		*p.n += *o.fields()[i].n
	}
}

type count struct {
	name string
	n    *int
}

func (c *Counts) fields() []count {
	events := []count{
		{"faults", &c.Faults},
		{"elections", &c.Elections},
		{"stale leaders", &c.StaleLeaders},
		{"entries truncated", &c.Truncated},
		{"snapshots installed", &c.Installs},
		{"snapshots", &c.Snapshots},
		{"restarts", &c.Restarts},
		{"pauses", &c.Pauses},
		{"partitions", &c.Partitions},
		{"commands", &c.Commands},
		{"repeated", &c.Repeated},
		{"fenced", &c.Fenced},
		{"outcomes unknown", &c.Unknown},
		{"writes acknowledged", &c.Acked},
		{"writes abandoned", &c.NotAcked},
		{"keepalives", &c.Touches},
		{"sessions expired", &c.Expired},
		{"intercepts", &c.Intercepts},
		{"owners away", &c.Away},
		{"conflicts", &c.Conflicts},
		{"intercepts active", &c.Active},
		{"watch batches", &c.Batches},
		{"watch resyncs", &c.Resyncs},
		{"watches moved", &c.Moves},
		{"actor crashes", &c.ActorCrashes},
		{"escalations", &c.Escalations},
		{"handovers", &c.Handovers},
		{"rollouts completed", &c.RolledOut},
		{"rollouts rolled back", &c.RolledBack},
		{"restores", &c.Restores},
		{"losses of all servers", &c.Rebuilds},
		{"servers replaced", &c.Replacements},
		{"recoveries", &c.Recoveries},
		{"starts from an old copy", &c.OldCopies},
	}
	return append(events, c.strikeFields()...)
}

func (c *Counts) strikeFields() (fields []count) {
	for op, name := range operationNames {
		fields = append(fields, count{"strikes in " + name, &c.Strikes[op]})
	}
	return fields
}

// Missing returns the names of the counts that are zero.
func (c *Counts) Missing() []string { return findZeros(c.fields()) }

func findZeros(fields []count) []string {
	var out []string
	for _, f := range fields {
		if *f.n == 0 {
			out = append(out, f.name)
		}
	}
	return out
}

// String lists the counts in one line.
func (c *Counts) String() string {
	var b strings.Builder
	fmt.Fprintf(&b, "%d steps", c.Steps)
	for _, f := range c.fields() {
		fmt.Fprintf(&b, ", %d %s", *f.n, f.name)
	}
	return b.String()
}

// limits returns the production limits with a shorter client session timeout.
func limits(bug Bug) actors.Limits {
	l := actors.DefaultLimits()
	l.ClientPeriod = 4 * time.Minute
	if bug == ExpireEarly {
		l.AgentPeriod /= 10
		l.LegacyAgentPeriod /= 10
	}
	return l
}
