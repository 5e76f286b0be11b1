package store

import (
	"slices"
	"strings"
	"time"

	"trivet/internal/sys/fsutil"
	"trivet/rowset/requestcount"
)

// A Cause explains a gap, as a phrase for users.
type Cause string

// Causes of rows that never reached a sink, and so are also missing from a watch.
const (
	CauseKernel  Cause = "the node could not keep up"
	CauseSampled Cause = "the node recorded only a sample, in which sum(weight) estimates a count"
	CauseConvert Cause = "the module failed to process some events"
	CauseUnnamed Cause = "the node could not find out their pods"
	CauseJoined  Cause = "a program had just started, and the node had not found it yet"
)

// CauseScope begins the result of [ScopeCause].
const CauseScope Cause = "the module recorded only some workloads"

// ScopeCause returns the cause for the rows outside a module's scope, which it describes.
func ScopeCause(scope string) Cause { return CauseScope + Cause(" ("+scope+")") }

// IsScope reports whether c is from [ScopeCause].
func (c Cause) IsScope() bool { return strings.HasPrefix(string(c), string(CauseScope)) }

// Causes of rows that the store has lost.
const (
	CauseQueue   Cause = "the store could not keep up"
	CauseWrite   Cause = "the store could not write"
	CauseEvicted Cause = "the store reached its size limit"
	CauseDamaged Cause = "the store was damaged"
	CausePurged  Cause = "the rows were purged"
	CauseExpired Cause = "the node keeps no older rows"
)

// Causes of periods in which a module did not run.
const (
	CauseRestart Cause = "the node was restarted or upgraded"
	CauseCrash   Cause = "the node crashed"
	CauseFailed  Cause = "the module's worker failed"
	CauseStopped Cause = "the module was undeployed or replaced"
)

const (
	// maxGaps limits the gaps of a module, besides one for each cause and scope. Beyond it,
	// the closest gaps are merged.
	maxGaps = 64
	// maxScopes limits the pairs of cause and scope. Beyond it, the oldest gaps count for all namespaces.
	maxScopes = 256
	// mergeDistance joins the consecutive losses of one overload.
	mergeDistance = 2 * time.Second
)

// A Gap is a period in which some or all rows are missing.
type Gap struct {
	Cause Cause     `json:"cause"`
	From  time.Time `json:"from"`
	To    time.Time `json:"to"`
	// Rows is the number of rows that the store has lost, or zero if it is unknown.
	Rows uint64 `json:"rows"`
	// Scoped is set if only the rows of Namespace are missing, which is empty outside pods.
	Scoped    bool   `json:"scoped,omitempty"`
	Namespace string `json:"namespace,omitempty"`
	// Workload, if set, narrows the scope further.
	Workload string `json:"workload,omitempty"`
}

// A gapKind holds the fields that gaps must share to be merged.
type gapKind struct {
	cause               Cause
	scoped              bool
	namespace, workload string
}

// history records the life of a module on this node.
type history struct {
	Owner owner `json:"owner"`
	Gaps  []Gap `json:"gaps"` // ordered by From
	// Started is when the module first ran.
	Started time.Time `json:"started"`
	// Alive is the last time at which the module was known to run, and StopCause
	// explains why it has not run since. A running module saves CauseCrash.
	Alive     time.Time `json:"alive"`
	StopCause Cause     `json:"stopCause"`
}

func (h *history) add(gaps ...Gap) {
	if len(gaps) == 0 {
		return
	}
	h.Gaps = append(h.Gaps, gaps...)
	slices.SortStableFunc(h.Gaps, func(a, b Gap) int { return a.From.Compare(b.From) })
	for {
		i, j, distance, scopes := closestGaps(h.Gaps)
		if scopes > maxScopes {
			oldest := &h.Gaps[slices.IndexFunc(h.Gaps, func(g Gap) bool { return g.Scoped })]
			oldest.Scoped, oldest.Namespace, oldest.Workload = false, "", ""
			continue
		}
		mustMerge := distance <= mergeDistance || len(h.Gaps) > maxGaps+scopes
		if j == 0 || !mustMerge {
			return
		}
		h.Gaps[i].Rows += h.Gaps[j].Rows
		if to := h.Gaps[j].To; to.After(h.Gaps[i].To) {
			h.Gaps[i].To = to
		}
		h.Gaps = slices.Delete(h.Gaps, j, j+1)
	}
}

// closestGaps returns the indexes i < j of the closest gaps of one kind, or zeros if all
// kinds differ. scopes is the number of scoped kinds.
func closestGaps(gaps []Gap) (i, j int, distance time.Duration, scopes int) {
	previous := make(map[gapKind]int, len(gaps))
	for n, gap := range gaps {
		kind := gapKind{gap.Cause, gap.Scoped, gap.Namespace, gap.Workload}
		if p, ok := previous[kind]; ok {
			d := gap.From.Sub(gaps[p].To)
			if gap.Cause == CauseEvicted {
				d = 0 // no rows remain between two evictions
			}
			if j == 0 || d < distance {
				i, j, distance = p, n, d
			}
		} else if gap.Scoped {
			scopes++
		}
		previous[kind] = n
	}
	return i, j, distance, scopes
}

// downtime returns the gap since the module last ran.
func (h *history) downtime() Gap { return Gap{Cause: h.StopCause, From: h.Alive, To: time.Now()} }

// Downtime returns the total time in which a module did not run, within the period that the store covers.
func (s *Store) Downtime(module string) (total time.Duration) {
	for _, g := range s.Gaps(module, Range{}) {
		if slices.Contains([]Cause{CauseRestart, CauseCrash, CauseFailed, CauseStopped}, g.Cause) {
			total += g.To.Sub(g.From)
		}
	}
	return total
}

// RecordGap records a loss that occurred before the store.
func (s *Store) RecordGap(module string, gap Gap) {
	if t := s.table(module); t != nil {
		t.update(func() { t.history.add(gap) })
	}
}

// RecordStart records that an opened module has begun to capture events. The time
// since its previous run becomes a gap. RecordStart waits for the disk, unless that has
// stalled, so that any later crash is recognized.
func (s *Store) RecordStart(module string) {
	t := s.table(module)
	if t == nil {
		return
	}
	t.update(func() {
		if t.history.StopCause != "" {
			t.history.add(t.history.downtime())
		} else {
			t.history.Started = time.Now()
		}
		t.running, t.history.StopCause = true, CauseCrash
	})
	_ = fsutil.Save(t.path, func() error { t.flush(); return nil }) // failures appear in the status
	_ = fsutil.AwaitSaved(t.path)
}

// Start returns the time from which a module's rows are complete apart from the gaps:
// when it first ran, or the age limit. It is zero if the module has never run.
func (s *Store) Start(module string) time.Time {
	t := s.table(module)
	if t == nil {
		return time.Time{}
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	limit := time.Now().Add(-s.opts.Age)
	if started := t.history.Started; started.IsZero() || started.After(limit) {
		return started
	}
	return limit
}

// Expired returns the start of r if a module's rows of that period have expired. A range without
// a start asks for what is stored, and so lacks nothing.
func (s *Store) Expired(module string, r Range) (_ Gap, ok bool) {
	// A query for exactly the age limit takes some time to arrive, and clocks differ.
	const tolerance = time.Minute
	t := s.table(module)
	if t == nil || r.Since.IsZero() {
		return Gap{}, false
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	started, limit := t.history.Started, time.Now().Add(-s.opts.Age)
	gap := Gap{Cause: CauseExpired, From: r.Since, To: limit}
	if started.After(gap.From) {
		gap.From = started
	}
	return gap, !started.IsZero() && limit.Sub(gap.From) > tolerance
}

// RecordStop records that a module stopped capturing events at the given time.
func (s *Store) RecordStop(module string, at time.Time, cause Cause) {
	if t := s.table(module); t != nil {
		t.update(func() { t.running, t.history.Alive, t.history.StopCause = false, at, cause })
	}
}

// Gaps returns the gaps that overlap r. For the rows that have expired, see [Store.Expired].
// Call Gaps after [Store.Scan], to include the rows that were lost during the scan.
func (s *Store) Gaps(module string, r Range) []Gap {
	t := s.table(module)
	if t == nil {
		return nil
	}
	var gaps []Gap
	if requestcount.IsTable(module) {
		// Counts lack the rows that never reached the store, but not those that it has lost.
		gaps = slices.DeleteFunc(s.Gaps(requestcount.Module, r), func(g Gap) bool {
			return slices.Contains([]Cause{CauseQueue, CauseWrite, CauseEvicted, CauseDamaged, CausePurged}, g.Cause)
		})
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	gaps = append(gaps, t.history.Gaps...)
	if cause := t.history.StopCause; !t.running && cause != "" && cause != CauseStopped {
		gaps = append(gaps, t.history.downtime())
	}
	since, until := r.bounds()
	return slices.DeleteFunc(gaps, func(g Gap) bool { return g.To.UnixNano() < since || g.From.UnixNano() > until })
}
