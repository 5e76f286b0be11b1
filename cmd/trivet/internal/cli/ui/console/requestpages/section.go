package requestpages

import (
	"cmp"
	"context"
	"embed"
	"errors"
	"fmt"
	"html/template"
	"math"
	"slices"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/errgroup"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/output/render"
	"trivet/local/requests/catch"
	"trivet/local/requests/inspector"
)

//go:embed *.html *.css *.js
var files embed.FS

// exportTimeout allows for masking a full capture.
const exportTimeout = 2 * time.Minute

// A section holds what the request pages keep between requests.
type section struct {
	catcher *catcher
	// replays runs those that this process sends, until ctx is done.
	replays errgroup.Group
	ctx     context.Context

	mu       sync.Mutex
	finished map[string]status // of the rows that were listed last, by ID
}

// New returns the section. stateDir returns the CLI's state directory, configure the
// settings of a catch, without its pool, and readMask the names of further credentials.
func New(stateDir func() (string, error), configure func() (catch.Config, error), readMask func() ([]string, error)) console.Section {
	c := &catcher{configure: configure, readMask: readMask}
	ctx, cancel := context.WithCancel(context.Background())
	s := &section{catcher: c, ctx: ctx}
	s.replays.SetLimit(maxReplays)
	return console.Section{
		Files: files,
		Funcs: template.FuncMap{
			"highlight":   highlightJSON,
			"phases":      layOutPhases,
			"suggestPort": suggestPort,
		},
		Pages: []console.Page{{
			Path: "/requests", Title: "Requests", Template: "requests.html", Load: bind(stateDir, s.loadPage),
			Nav: console.Nav{Key: "r", For: (*console.Request).CanIntercept},
		}},
		Actions: []console.Action{
			{Path: "/requests/replay", Timeout: replayTimeout, Do: bind(stateDir, s.replay)},
			{Path: "/requests/clear", Do: bind(stateDir, clearRequests)},
			{Path: "/requests/catch", Timeout: catchTimeout, Do: c.start},
			{Path: "/requests/catch/stop", Do: c.stop},
		},
		Downloads: []console.Download{
			{Path: "/requests/curl", Load: bind(stateDir, exportCurl)},
			{Path: "/requests/har", Load: bind(stateDir, exportHAR), Timeout: exportTimeout},
		},
		Close: func() {
			cancel()
			_ = s.replays.Wait() // they return no errors
			c.close()
		},
	}
}

// bind passes the user's history to f.
func bind[T any](
	stateDir func() (string, error), f func(*console.Request, *inspector.History) (T, error),
) func(*console.Request) (T, error) {
	return func(r *console.Request) (result T, err error) {
		dir, err := stateDir()
		if err != nil {
			return result, err
		}
		return f(r, inspector.Open(r.Context(), dir))
	}
}

func clearRequests(r *console.Request, h *inspector.History) (console.Result, error) {
	return console.Result{Location: r.Link("requests")}, h.Clear(r.Context())
}

func exportCurl(r *console.Request, h *inspector.History) (console.File, error) {
	d, err := h.Get(r.Param("id"), false)
	if err != nil {
		return console.File{}, err
	}
	command, err := h.Curl(d.ID, isRevealed(r, d.ID), d.SentTo())
	return console.File{Name: "request.sh", Content: []byte(command)}, err
}

// exportHAR exports the selected exchange, or else the exchanges that the page has listed.
func exportHAR(r *console.Request, h *inspector.History) (console.File, error) {
	rows := []inspector.Summary{{ID: r.Param("id")}}
	if r.Param("id") == "" {
		l, err := h.List(r.Context(), r.Param("q"))
		if err := errors.Join(append(h.Errors, err)...); err != nil {
			return console.File{}, err
		}
		until, err := strconv.ParseInt(cmp.Or(r.Param("until"), fmt.Sprint(int64(math.MaxInt64))), 10, 64)
		if err != nil {
			return console.File{}, render.Usagef("invalid time %q", r.Param("until"))
		}
		rows = slices.DeleteFunc(l.Matches, func(row inspector.Summary) bool { return row.Start.UnixNano() > until })
	}
	content, err := h.EncodeHAR(render.Map(rows, func(row inspector.Summary) string { return row.ID })...)
	return console.File{Name: "trivet-" + time.Now().Format("20060102-150405") + ".har", Content: content}, err
}
