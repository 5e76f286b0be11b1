//go:build linux

package requests

import (
	"strings"
	"time"

	"trivet/internal/http/httppath"
)

// declarationTime is how long the routes that a process declares are used before they are asked for again.
const declarationTime = 5 * time.Second

type process struct {
	cgroup uint64
	pid    uint32
}

// A router names the routes of all HTTP requests of a Tracker.
type router struct {
	namer httppath.Namer
	// declared is the function of [Tracker.DeclareRoutes]. byProcess and byText cache its answers
	// since askedAt. generation counts how often they were forgotten.
	declared   func(cgroup uint64, pid uint32) string
	byProcess  map[process]*httppath.Templates
	byText     map[string]*httppath.Templates
	askedAt    time.Duration
	generation int
}

// DeclareRoutes sets a function that returns the templates of the routes that a process serves, separated by
// spaces. Add calls it at most once in a few seconds for each process.
func (t *Tracker) DeclareRoutes(declared func(cgroup uint64, pid uint32) string) {
	r := &t.router
	r.declared, r.byProcess, r.byText = declared, make(map[process]*httppath.Templates), make(map[string]*httppath.Templates)
}

// route names a request of c. isFinal says that the target keeps that route during the router's generation.
func (c *conn) route(target []byte, truncated bool) (route string, isFinal bool) {
	t := c.tracker
	// A proxy sees each request on both sides, which does not make its tokens recur.
	const sideBits = 2
	request := httppath.Request{Target: target, Truncated: truncated, Observer: c.cgroup<<sideBits | uint64(c.side)}
	if c.side == Server {
		request.Templates = t.router.findTemplates(process{c.cgroup, c.pid})
	}
	t.scratch, isFinal = t.router.namer.Append(t.scratch[:0], request)
	return t.intern(t.scratch), isFinal
}

func (r *router) findTemplates(p process) *httppath.Templates {
	templates, isKnown := r.byProcess[p]
	if isKnown || r.declared == nil {
		return templates
	}
	text := r.declared(p.cgroup, p.pid)
	if text != "" && r.byText[text] == nil {
		r.byText[text], _ = httppath.ParseTemplates(strings.Fields(text)) // their source has reported any error
	}
	r.byProcess[p] = r.byText[text]
	return r.byText[text]
}

func (r *router) expire(now time.Duration) {
	if now-r.askedAt >= declarationTime {
		clear(r.byProcess)
		clear(r.byText)
		r.askedAt = now
		r.generation++
	}
}
