package fault

import (
	"fmt"
	"strings"

	"trivet/test/kit/overlay"
)

// A Place is a point outside the actors' handlers at which a bug can be planted. It is a file and the
// text in it that the bug precedes, separated by a colon. No two hooks may share a file.
type Place string

// The places in a server.
const (
	RaftMainLoop   Place = "cluster/consensus/replica/logstore.go:err := t.Store.StoreLogs(logs)"
	Proposer       Place = "cluster/consensus/replica/proposer.go:batch := p.batcher.Next()"
	Rechecks       Place = "cluster/auth/grants/recheck.go:if a.cfg.IsLeader() &&"
	WatchMembers   Place = "cluster/components.go:s.discovery.DetectRemoval(members)"
	NodeUpdates    Place = "cluster/nodestream/stream.go:err = s.Update(cursor.Next())"
	ActorProposals Place = "cluster/leader.go:version := r.commandVersion()"
	AccessRounds   Place = "cluster/api/carrierapi/hold.go:return c.s.decide(c.stream, c.held.all(), true)"
)

// The places in a node.
const (
	RouteLookup     Place = "node/traffic/forward/routes.go:return r.byPort[port],"
	RequestFilters  Place = "node/traffic/forward/match.go:for _, rr := range filters {"
	AppDial         Place = "node/traffic/forward/app.go:app, err := p.Backend.DialApp(ctx, dst, source)"
	ResponseHead    Place = "node/traffic/httproute/http1_response.go:raw := b.resp.Raw"
	UpstreamDial    Place = "node/traffic/upstreamagent/tunnels.go:if d.api == nil {"
	UpstreamCopy    Place = "tunnel/upstream/pump.go:(*b)[0] = byte(CodeNormal)"
	FlowTable       Place = "node/traffic/udp/flows.go:f := t.byKey[key]"
	ResetFrame      Place = "tunnel/carrier/stream.go:var m carrierv1.Error"
	Acknowledgments Place = "node/control/stream.go:for s.Flush(ctx) != nil {"
	ModuleRows      Place = "node/module/worker/worker.go:if h.Table >= uint64(len(w.sinks)) {"
	RowWrites       Place = "node/observe/store/table.go:var packed []storedBlock"
	RouteReview     Place = "node/traffic/agent/describe.go:if cause := d.pod.Unreadable(r.Port);"
	TraceSetup      Place = "node/debug/ftrace/tracer.go:p, err := newPlan(r)"
	TraceLine       Place = "node/debug/ftrace/stream.go:if err := emit("
	ModuleStart     Place = "node/module/deploy/actor.go:v.tally.begin(running)"
	// UnmarkedWait is on the path of a connection, but in no watched stretch.
	UnmarkedWait Place = "node/traffic/forward/native.go:openCtx := to.ctx"
)

var places = []Place{
	RaftMainLoop, Proposer, Rechecks, WatchMembers, NodeUpdates, AccessRounds, ActorProposals,
	RouteLookup, RequestFilters, AppDial, ResponseHead, UpstreamDial, UpstreamCopy, FlowTable, ResetFrame, Acknowledgments, RowWrites,
	ModuleRows, RouteReview, TraceSetup, TraceLine, ModuleStart, UnmarkedWait,
}

func placeHooks() (hooks []overlay.Patch) {
	for _, place := range places {
		file, text, _ := strings.Cut(string(place), ":")
		hooks = append(hooks,
			overlay.Patch{File: file, Old: "import (", New: importFault},
			overlay.Patch{File: file, Old: text, New: fmt.Sprintf("fault.Reach(%q); OLD", place)})
	}
	return hooks
}
