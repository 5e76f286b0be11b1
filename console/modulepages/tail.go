package modulepages

import (
	"context"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/client/modview"
	"trivet/client/rows"
	"trivet/console"
	"trivet/internal/render"
	"trivet/rowset"
)

const (
	// maxTails limits the open watches. A new one ends the least recently read.
	maxTails = 4
	// tailIdle is how long a watch outlives the last request for its page.
	tailIdle = time.Minute
	// A tail keeps its newest block, and older ones up to these limits.
	maxTailRows, maxTailBytes = 100, 8 << 20
	maxNotices                = 20
)

// A tailSet runs one watch for each URL that a browser shows.
type tailSet struct {
	hints *hintCache
	wg    sync.WaitGroup

	mu     sync.Mutex
	open   []*tail // least recently read first
	closed bool
}

// A tail holds the newest rows of a watch.
type tail struct {
	key    string
	cancel context.CancelFunc
	idle   *time.Timer

	mu      sync.Mutex
	summary tailSummary
	events  []rows.Event    // the events with rows, oldest first
	rows    int             // in events
	bytes   int             // in events
	running map[string]bool // whether each node is connected and runs the module
	err     error
	earlier earlierRows
}

// earlierRows are the stored rows from before a watch began.
type earlierRows struct {
	Table table
	Err   error
}

type tailSummary struct {
	Started time.Time
	// Missed rows were skipped for this watch. Lost events never became rows.
	Received, Missed, Lost uint64
	Notices                []string // newest first; replaced, never modified
}

// A rowsView is the data of rows.html.
type rowsView struct {
	Outcome
	Summary        tailSummary
	Nodes, Running int
	Table          table
	Earlier        earlierRows // empty once the new rows fill the page
}

func (s *tailSet) loadRows(r *console.Request) (any, error) {
	conditions, err := parseConditions(r)
	if err != nil {
		r.Refresh = console.NoRefresh
		return rowsView{Outcome: Outcome{Err: err}}, nil
	}
	req := rows.WatchRequest{Module: r.PathValue("name"), Conditions: conditions}
	req.Columns = slices.DeleteFunc(splitList(r.Param("columns")), func(name string) bool { return name == rowset.ColumnNode }) // always shown
	reader := newReader(r, "watch "+req.Module)
	t := s.get(r.With(), req.Module,
		func(ctx context.Context, handle func(rows.Event) error) error { return reader.Watch(ctx, req, handle) },
		func(ctx context.Context, until time.Time) (table, error) {
			return s.hints.readEarlier(ctx, reader, req, until)
		})
	v := t.view()
	if v.Err != nil {
		r.Refresh = console.NoRefresh // the next request starts another watch
		s.remove(t)
	}
	return v, nil
}

// get returns the tail for key. If there is none, it starts one that runs watch and readEarlier.
func (s *tailSet) get(key, module string, watch func(context.Context, func(rows.Event) error) error, readEarlier func(context.Context, time.Time) (table, error)) *tail {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closed {
		return &tail{err: context.Canceled}
	}
	if i := slices.IndexFunc(s.open, func(t *tail) bool { return t.key == key }); i >= 0 {
		t := s.open[i]
		t.idle.Reset(tailIdle)
		s.open = append(slices.Delete(s.open, i, i+1), t)
		return t
	}
	if len(s.open) == maxTails {
		s.stopLocked(0)
	}
	ctx, cancel := context.WithCancel(context.Background())
	started := time.Now()
	t := &tail{key: key, cancel: cancel, summary: tailSummary{Started: started}, running: make(map[string]bool)}
	t.idle = time.AfterFunc(tailIdle, func() { s.remove(t) })
	s.open = append(s.open, t)
	s.wg.Go(func() {
		stored, err := readEarlier(ctx, started)
		t.mu.Lock()
		defer t.mu.Unlock()
		t.earlier = earlierRows{stored, err}
	})
	s.wg.Go(func() {
		notices := modview.NewNotices(module, t.addNoticef)
		err := watch(ctx, func(e rows.Event) error {
			notices.Report(e)
			t.add(e)
			return nil
		})
		t.mu.Lock()
		defer t.mu.Unlock()
		t.err = err
	})
	return t
}

func (s *tailSet) stopLocked(i int) {
	s.open[i].idle.Stop()
	s.open[i].cancel()
	s.open = slices.Delete(s.open, i, i+1)
}

func (s *tailSet) remove(t *tail) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if i := slices.Index(s.open, t); i >= 0 {
		s.stopLocked(i)
	}
}

func (s *tailSet) close() {
	s.mu.Lock()
	s.closed = true
	for len(s.open) > 0 {
		s.stopLocked(0)
	}
	s.mu.Unlock()
	s.wg.Wait()
}

func (t *tail) addNoticef(format string, args ...any) {
	t.mu.Lock()
	defer t.mu.Unlock()
	text, older := time.Now().Format(time.TimeOnly)+" "+fmt.Sprintf(format, args...), t.summary.Notices
	t.summary.Notices = append([]string{text}, older[:min(len(older), maxNotices-1)]...)
}

// add keeps the rows encoded, because a busy module's are mostly discarded unseen.
func (t *tail) add(e rows.Event) {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.summary.Received += uint64(e.Block.Len)
	t.summary.Missed += e.Missed
	t.summary.Lost += e.EventsDropped + e.EventsFailed
	if e.Err != nil || e.State != nil {
		t.running[e.Node] = e.Err == nil && e.State.GetRunning()
	}
	if e.Block.Len == 0 {
		return
	}
	t.events, t.rows, t.bytes = append(t.events, e), t.rows+e.Block.Len, t.bytes+len(e.Block.Data)
	for len(t.events) > 1 && (t.rows-t.events[0].Block.Len >= maxTailRows || t.bytes > maxTailBytes) {
		t.rows, t.bytes = t.rows-t.events[0].Block.Len, t.bytes-len(t.events[0].Block.Data)
		t.events = slices.Delete(t.events, 0, 1)
	}
}

func (t *tail) view() rowsView {
	t.mu.Lock()
	v, events, running := rowsView{Outcome: Outcome{Err: t.err}, Summary: t.summary}, slices.Clone(t.events), maps.Clone(t.running)
	if v.Summary.Received < maxTailRows {
		v.Earlier = t.earlier
	}
	t.mu.Unlock()
	v.Nodes, v.Table = len(running), tabulateNewest(events, v.Summary.Received)
	silent := slices.DeleteFunc(slices.Sorted(maps.Keys(running)), func(node string) bool { return running[node] })
	v.Running = v.Nodes - len(silent)
	if len(silent) > 0 {
		v.warnf("%d node(s) are unreachable or do not run the module, including %s", len(silent), strings.Join(silent[:min(len(silent), 5)], ", "))
	}
	return v
}

// tabulateNewest returns the last rows of events in reverse order, numbered down from
// lastID. During a rollout, the table has the columns of both versions.
func tabulateNewest(events []rows.Event, lastID uint64) table {
	columns := rows.Columns{{Name: rowset.ColumnNode, Type: rowset.Text}}
	positions := make(map[string]int)
	for _, e := range events {
		for _, c := range e.Block.Columns {
			if _, ok := positions[c.Name]; !ok {
				positions[c.Name], columns = len(columns), append(columns, c)
			}
		}
	}
	t, limit := table{Columns: render.Map(columns, newColumn)}, min(maxTailRows, 1+maxCells/len(columns))
	for _, e := range slices.Backward(events) {
		first, remaining := len(t.Rows), e.Block.Len
		for values := range e.Block.Rows() {
			remaining--
			if first+remaining >= limit {
				continue
			}
			cells := slices.Repeat([]cell{nullCell}, len(columns))
			cells[0] = cell{Text: e.Node}
			for i, c := range e.Block.Columns {
				cells[positions[c.Name]] = newCell(c.Type, values[i])
			}
			t.Rows = append(t.Rows, tableRow{ID: lastID - uint64(first+remaining), Cells: cells})
		}
		slices.Reverse(t.Rows[first:])
	}
	return t
}
