//go:build linux

package deploy

import (
	"cmp"
	"strings"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"trivet/node/module/instance"
	modulev1 "trivet/proto/trivet/module/v1"
	nodev1 "trivet/proto/trivet/node/v1"
)

// A version is compared with the last maxSamples samples of its predecessor, taken sampleInterval
// apart. Ten minutes are long enough for rare events, and short enough to have seen the same load.
const maxSamples, sampleInterval = 600, time.Second

// counted is implemented by a [Running] that counts its events.
type counted interface {
	Counters() instance.Counters
	LastError() string
}

// A tally holds the counts of one version, across the restarts of its worker. It is safe for concurrent use.
type tally struct {
	digest string

	mu      sync.Mutex // guards the following fields
	began   time.Time
	running counted // nil between workers
	// ended holds the totals of the workers before running.
	ended     totals
	lastError string
	samples   []totals // oldest first
	// earlier, if set, is from this version's run before a rollback restored it.
	earlier *modulev1.Counts
}

// totals are the counts of a version from its start until at.
type totals struct {
	at                                      time.Time
	events, failed, dropped, rows, restarts uint64
	overBudget                              time.Duration
}

// begin is called when a worker has started.
func (t *tally) begin(r Running) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.running, _ = r.(counted)
	if t.began.IsZero() {
		t.began = time.Now()
		t.samples = []totals{{at: t.began}}
	}
}

// inherit lets a restored version serve as a control at once, if old is its own earlier run. old may be nil.
func (t *tally) inherit(old *tally) {
	if old == nil || old.digest != t.digest {
		return
	}
	earlier := old.countRecent()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.earlier = earlier
}

func (t *tally) sample() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.samples = append(t.samples[max(0, len(t.samples)+1-maxSamples):], t.readLocked())
}

// end is called when the worker has crashed, or with nil before it is stopped.
func (t *tally) end(crash error) {
	t.sample()
	t.mu.Lock()
	defer t.mu.Unlock()
	t.ended, t.running = t.readLocked(), nil
	if crash != nil {
		t.ended.restarts++
		t.lastError = crash.Error()
	}
}

// readLocked returns the totals so far, and updates lastError.
func (t *tally) readLocked() totals {
	sum := t.ended
	sum.at = time.Now()
	if t.running != nil {
		c := t.running.Counters()
		sum.events += c.Processed + c.Failed + c.Dropped // the others are filtered, or still on their way
		sum.failed += c.Failed
		sum.dropped += c.Dropped
		sum.rows += c.Rows
		sum.restarts += c.FailedTicks
		sum.overBudget += c.OverBudget
		t.lastError = cmp.Or(t.running.LastError(), t.lastError)
	}
	return sum
}

// countAll returns the counts since the version began.
func (t *tally) countAll() *modulev1.Counts {
	t.mu.Lock()
	defer t.mu.Unlock()
	counts := subtract(t.readLocked(), totals{at: t.began})
	counts.LastError = strings.ToValidUTF8(t.lastError, "?")
	return counts
}

// countRecent returns the counts of the period that the samples cover, or of a longer earlier run.
func (t *tally) countRecent() *modulev1.Counts {
	t.mu.Lock()
	defer t.mu.Unlock()
	// The silences are only known to within a sample.
	lastEvent, lastRow, silence := t.samples[0], t.samples[0], sampleInterval
	for _, s := range t.samples {
		silence = max(silence, s.at.Sub(lastEvent.at), s.at.Sub(lastRow.at))
		if s.events > lastEvent.events {
			lastEvent = s
		}
		if s.rows > lastRow.rows {
			lastRow = s
		}
	}
	counts := subtract(t.samples[len(t.samples)-1], t.samples[0])
	counts.LongestSilence = durationpb.New(silence)
	if t.earlier.GetDuration().AsDuration() > counts.GetDuration().AsDuration() {
		return t.earlier
	}
	return counts
}

func subtract(to, from totals) *modulev1.Counts {
	return &modulev1.Counts{
		Nodes:      1,
		Events:     to.events - min(from.events, to.events), // an event is counted before it is known to be outside the scope
		Failed:     to.failed - from.failed,
		Dropped:    to.dropped - from.dropped,
		Rows:       to.rows - min(from.rows, to.rows), // a row is counted before it is known to be another node's
		Restarts:   to.restarts - from.restarts,
		Duration:   durationpb.New(to.at.Sub(from.at)),
		OverBudget: durationpb.New(to.overBudget - from.overBudget),
	}
}

// count answers a request for counts. It bypasses the module's actor, which may be waiting to be restarted.
func (a *Agent) count(name string, m *nodev1.DesiredModule) *nodev1.ModuleCounts {
	report := &nodev1.ModuleCounts{Module: name, Generation: m.GetAssignment().GetGeneration(), Round: m.GetCountsRound()}
	var current, previous *tally
	a.mu.Lock()
	// The assigned version may not have started, as after a restart of this process.
	state := a.modules[name]
	if state != nil && state.tally != nil && state.tally.digest == m.GetAssignment().GetDigest() {
		current, previous = state.tally, state.previousTally
	}
	a.mu.Unlock()
	report.Counts = &modulev1.Counts{Nodes: 1}
	if current != nil {
		report.Counts = current.countAll()
	}
	if previous != nil {
		report.PreviousDigest, report.Previous = previous.digest, previous.countRecent()
	}
	return report
}
