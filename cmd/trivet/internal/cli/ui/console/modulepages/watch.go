package modulepages

import (
	"context"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/client/rows"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/module/modbundle"
	"trivet/internal/output/render"
	"trivet/internal/slicesx"
	"trivet/rowset"
)

const (
	// A watch keeps its newest maxWatchRows rows and maxWatchNotes notes.
	maxWatchRows, maxWatchNotes = 200, 10
	// watchLease is how long a watch lasts after the latest refresh of its page, which the user may have closed.
	// It leaves time to cause something in another tab.
	watchLease = 2 * time.Minute
)

// A watcher runs the watches that pages show. A new one ends the oldest of [maxResults].
type watcher struct {
	wg      sync.WaitGroup
	ctx     context.Context
	cancel  context.CancelFunc
	watches resultCache[*liveWatch]

	mu sync.Mutex
}

func newWatcher() *watcher {
	ctx, cancel := context.WithCancel(context.Background())
	return &watcher{ctx: ctx, cancel: cancel}
}

// A liveWatch is one "module watch". Its watcher's mutex guards it.
type liveWatch struct {
	cancel context.CancelFunc
	lease  *time.Timer
	watchState
}

// A watchState is what the page shows of a watch.
type watchState struct {
	Outcome
	Rows  table // newest first
	Total int
	// Until is zero unless the watch has ended.
	Since, Until time.Time
	IsRunning    bool
}

// A watchView is the data of workload-watch.html.
type watchView struct {
	watchState
	Builtins []*modbundle.Manifest
}

func (w *watcher) load(r *console.Request) (any, error) {
	r.Title = r.PathValue("name")
	builtins, err := loadBuiltins()
	v := &watchView{Builtins: builtins}
	if err != nil || r.Param("module") == "" {
		r.Refresh = console.NoRefresh
		return v, err
	}
	// A watch that has ended keeps its rows. Only the form starts another.
	if r.Param(resultParam) == "" {
		v.Err = w.start(r)
	}
	var live *liveWatch
	if v.Err == nil {
		live, v.Err = w.watches.get(r.Param(resultParam))
	}
	if v.Err != nil {
		r.Refresh = console.NoRefresh
		return v, nil
	}
	_, _ = console.FindWorkload(r) // only for its notice; the watch has its own error for a missing workload
	w.mu.Lock()
	defer w.mu.Unlock()
	live.lease.Reset(watchLease)
	v.watchState = live.watchState
	v.Warnings = slices.Clone(v.Warnings)
	return v, nil
}

func (w *watcher) stop(r *console.Request) (console.Result, error) {
	live, err := w.watches.get(r.PathValue("id"))
	if err == nil {
		live.cancel()
	}
	return console.Result{}, err
}

func parseWatch(r *console.Request) (req rows.WatchRequest, err error) {
	req.Module = r.Param("module")
	req.Params, err = modview.ParseParams[string](strings.Fields(r.Param("params")))
	if err != nil {
		return req, err
	}
	filters := slices.DeleteFunc([]string{strings.TrimSpace(r.Param("filter"))}, func(text string) bool { return text == "" })
	req.Conditions, err = modview.ParseConditions(r.PathValue("namespace"), console.ObjectName(r.PathValue("name")), filters)
	return req, err
}

// start begins the watch that the form describes.
func (w *watcher) start(r *console.Request) error {
	req, err := parseWatch(r)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithCancel(w.ctx)
	live := &liveWatch{cancel: cancel, lease: time.AfterFunc(watchLease, cancel)}
	live.Since = time.Now()
	if oldest := w.watches.add(r, live); oldest != nil {
		oldest.cancel()
	}
	reader, notices := newReader(r, "module watch "+req.Module), modview.NewNotices(req.Module, live.note)
	w.wg.Go(func() {
		err := reader.Watch(ctx, req, func(e rows.Event) error {
			w.mu.Lock()
			defer w.mu.Unlock()
			notices.Report(e)
			live.IsRunning = live.IsRunning || e.Ready
			live.addRows(e.Block)
			return nil
		})
		w.mu.Lock()
		defer w.mu.Unlock()
		live.Until, live.IsRunning = time.Now(), false
		if ctx.Err() == nil {
			live.Err = err
		}
	})
	return nil
}

func (live *liveWatch) note(format string, args ...any) {
	live.warnf(format, args...)
	live.Warnings = live.Warnings[max(0, len(live.Warnings)-maxWatchNotes):]
}

// addRows replaces live.Rows, whose old value a page may still be using. All rows are of one workload, so it omits that.
func (live *liveWatch) addRows(b rows.Block) {
	if b.Len == 0 {
		return
	}
	isShown := func(c rows.Column) bool { return c.Name != rowset.ColumnNamespace && c.Name != rowset.ColumnWorkload }
	next := table{Columns: render.Map(slicesx.Filter(b.Columns, isShown), newColumn)}
	skipped := b.Len - maxWatchRows
	for values := range b.Rows() {
		if skipped > 0 {
			skipped--
			continue
		}
		var row []cell
		for i, c := range b.Columns {
			if isShown(c) {
				row = append(row, newCell(c.Type, values[i]))
			}
		}
		next.Rows = append(next.Rows, row)
	}
	slices.Reverse(next.Rows)
	if slices.Equal(next.Columns, live.Rows.Columns) {
		next.Rows = append(next.Rows, live.Rows.Rows[:min(len(live.Rows.Rows), maxWatchRows-len(next.Rows))]...)
	}
	live.Total += b.Len
	next.Newest = live.Total
	live.Rows = next
}

// close ends all watches.
func (w *watcher) close() {
	w.cancel()
	w.wg.Wait()
}
