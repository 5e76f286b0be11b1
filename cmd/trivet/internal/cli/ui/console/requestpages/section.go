package requestpages

import (
	"embed"
	"errors"
	"html/template"
	"net/url"
	"strconv"
	"time"

	"trivet/cmd/trivet/internal/cli/ui/console"
	"trivet/internal/output/render"
	"trivet/local/requests/catch"
	"trivet/local/requests/inspector"
)

//go:embed *.html *.css *.js
var files embed.FS

// exportTimeout allows for masking a full capture.
const exportTimeout = 2 * time.Minute

// replayTimeout allows for a program that is reloading.
const replayTimeout = time.Minute

// New returns the section. stateDir returns the CLI's state directory, and configure the
// settings of a catch, without its pool.
func New(stateDir func() (string, error), configure func() (catch.Config, error)) console.Section {
	c := &catcher{configure: configure}
	return console.Section{
		Files: files,
		Funcs: template.FuncMap{
			"highlight":    highlightJSON,
			"status":       describeStatus,
			"phases":       layOutPhases,
			"hasIntercept": hasIntercept,
			"suggestPort":  suggestPort,
		},
		Pages: []console.Page{{
			Path: "/requests", Title: "Requests", Template: "requests.html", Load: bind(stateDir, c.loadPage),
			Nav: console.Nav{Key: "r", For: (*console.Request).CanIntercept},
		}},
		Actions: []console.Action{
			{Path: "/requests/replay", Timeout: replayTimeout, Do: bind(stateDir, c.replayRequest)},
			{Path: "/requests/clear", Do: bind(stateDir, clearRequests)},
			{Path: "/requests/catch", Timeout: catchTimeout, Do: c.start},
			{Path: "/requests/catch/stop", Do: c.stop},
		},
		Downloads: []console.Download{
			{Path: "/requests/curl", Load: bind(stateDir, exportCurl)},
			{Path: "/requests/har", Load: bind(stateDir, exportHAR), Timeout: exportTimeout},
		},
		Close: c.close,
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

func (c *catcher) replayRequest(r *console.Request, h *inspector.History) (console.Result, error) {
	if cfg, err := c.configure(); err == nil && cfg.Context.OwnPrograms {
		dialer := &catch.Dialer{Pool: r.Pool}
		defer dialer.Close()
		h.OwnCluster, h.DialOwn = cfg.Context.DescribeCluster(), dialer.Dial
	}
	form := r.PostForm
	id, err := sendReplay(r, h)
	query := url.Values{"id": {id}}
	if q := form.Get("q"); q != "" {
		query.Set("q", q)
	}
	return console.Result{Location: r.Link("requests") + "?" + query.Encode()}, err
}

// sendReplay sends a request to the port in the form, or else to the user's program. Unlike the CLI, the
// browser cannot name another host for the request's credentials.
func sendReplay(r *console.Request, h *inspector.History) (id string, _ error) {
	form := r.PostForm
	if form.Has("port") {
		port := form.Get("port")
		if _, err := strconv.ParseUint(port, 10, 16); err != nil {
			return "", render.Usagef("invalid port %q", port).WithHint("give the number of a port on this machine")
		}
		replay, err := h.ReplayTo(r.Context(), form.Get("ref"), port)
		return replay.ID, err
	}
	return h.Replay(r.Context(), form.Get("ref"))
}

func clearRequests(r *console.Request, h *inspector.History) (console.Result, error) {
	return console.Result{Location: r.Link("requests")}, h.Clear(r.Context())
}

func exportCurl(r *console.Request, h *inspector.History) (console.File, error) {
	command, err := h.Curl(r.Param("id"), isRevealed(r, r.Param("id")), "")
	return console.File{Name: "request.sh", Content: []byte(command)}, err
}

// exportHAR exports the selected exchange, or else all exchanges that match the filter.
func exportHAR(r *console.Request, h *inspector.History) (console.File, error) {
	rows := []inspector.Summary{{ID: r.Param("id")}}
	if r.Param("id") == "" {
		l, err := h.List(r.Context(), r.Param("q"))
		if err := errors.Join(append(h.Errors, err)...); err != nil {
			return console.File{}, err
		}
		rows = l.Matches
	}
	content, err := h.EncodeHAR(render.Map(rows, func(row inspector.Summary) string { return row.ID })...)
	return console.File{Name: "trivet-" + time.Now().Format("20060102-150405") + ".har", Content: content}, err
}
