package modulepages

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync"
	"time"

	"trivet/client/rows"
	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/cmd/trivet/internal/modview"
	"trivet/internal/module/modbundle"
	"trivet/internal/output/render"
	"trivet/rowset"
)

const (
	// maxWatches limits the watches of one console. A new one ends the oldest.
	maxWatches = 4
	// A watch keeps its newest maxWatchRows rows and maxWatchNotes notes.
	maxWatchRows, maxWatchNotes = 200, 10
	// watchLease is how long a watch lasts after the latest refresh of its page, which the user may have closed.
	watchLease = 10 * time.Second
)

var errUnseen = errors.New("nobody looks at the page")

// A watcher runs the watches that pages show.
type watcher struct {
	wg sync.WaitGroup

	mu      sync.Mutex
	watches []*liveWatch // oldest first
}

// A liveWatch is one "module watch". Its watcher's mutex guards it.
type liveWatch struct {
	url    string
	cancel context.CancelCauseFunc
	lease  *time.Timer
	watchState
}

// A watchState is what the page shows of a watch.
type watchState struct {
	Outcome
	Rows      table // newest first
	Total     int
	Since     time.Time
	IsRunning bool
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
	req, err := parseWatch(r)
	if err != nil {
		v.Err, r.Refresh = err, console.NoRefresh
		return v, nil
	}
	w.mu.Lock()
	defer w.mu.Unlock()
	live := w.findLocked(r, req)
	live.lease.Reset(watchLease)
	v.watchState = live.watchState
	v.Warnings = slices.Clone(v.Warnings)
	return v, nil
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

// findLocked returns the watch of a page. It starts one unless that has run, and has failed or still runs.
func (w *watcher) findLocked(r *console.Request, req rows.WatchRequest) *liveWatch {
	url := r.URL.RequestURI()
	i := slices.IndexFunc(w.watches, func(live *liveWatch) bool { return live.url == url })
	if i >= 0 {
		old := w.watches[i]
		if old.Err == nil || (r.IsRefresh() && !errors.Is(old.Err, errUnseen)) {
			return old
		}
	} else if len(w.watches) == maxWatches {
		i = 0
	}
	if i >= 0 {
		w.watches[i].cancel(errUnseen)
		w.watches = slices.Delete(w.watches, i, i+1)
	}
	ctx, cancel := context.WithCancelCause(context.Background())
	live := &liveWatch{url: url, cancel: cancel, lease: time.AfterFunc(watchLease, func() { cancel(errUnseen) })}
	live.Since = time.Now()
	w.watches = append(w.watches, live)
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
		live.Err, live.IsRunning = err, false
	})
	return live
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
	next := table{Columns: render.Map(slices.DeleteFunc(slices.Clone(b.Columns), func(c rows.Column) bool { return !isShown(c) }), newColumn)}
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
	live.Rows, live.Total = next, live.Total+b.Len
}

// close ends all watches.
func (w *watcher) close() {
	w.mu.Lock()
	for _, live := range w.watches {
		live.cancel(errUnseen)
	}
	w.mu.Unlock()
	w.wg.Wait()
}
