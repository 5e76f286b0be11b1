package diagnosis

import (
	"fmt"
	"time"

	"trivet/internal/slicesx"
)

// KindFrozen names a workload that runs, but reads no requests.
const KindFrozen Kind = "frozen"

var frozenRule = &rule{
	kind:     KindFrozen,
	onLink:   (*diagnosis).findFrozenEnd,
	inServer: (*diagnosis).findFrozenServer,
}

// findFrozenEnd checks whether calls wait because the process at one of their ends does not run.
func (d *diagnosis) findFrozenEnd(t *trouble) *finding {
	if d.hasNoPodToCall(t) {
		return nil // there is no process
	}
	server := d.server(t)
	// The answer may lie unread in the socket of a caller that is itself frozen.
	caller := podOf(t.bad[0])
	serverRuns := d.usage(server, t.widen(-step)).CPU > 0 && !d.connectsFail(t)
	// A caller that only waits uses no CPU time either, so a server that is recorded must have answered.
	_, seen := d.listBothEnds(t.link, t.bad)
	wasAnswered := !d.isRecorded(server) || seen.during(t.period).any(point.isAnswered)
	if t.bad.mostly(point.isWaiting) && serverRuns && wasAnswered && d.isStopped(t.self, caller, t.period) {
		return d.newFrozen(t.self, caller, t)
	}
	if f := d.findSilentPods(server, t); f != nil {
		return f
	}
	if !t.hangs() {
		return nil
	}
	f := newFinding(KindFrozen, t.peer, "%s does not answer %s", d.name(t.peer), d.name(t.self))
	f.Unknown = "the requests may be lost on the way, or lie unread in its sockets"
	f.isPlain = true
	return f
}

// findFrozenServer checks whether w reads no requests, or reads them late although it has nothing else to do.
func (d *diagnosis) findFrozenServer(w Endpoint, t *trouble) *finding {
	if t.hasStatus() {
		return nil
	}
	if f := d.findSilentPods(w, t); f != nil {
		return f
	}
	q, ok := d.findQueue(w, t)
	if !ok || !q.isIdle() {
		return nil
	}
	f := newFinding(KindFrozen, w, "%s stalls before it reads requests", d.name(w))
	f.addEvidence("they lay unread for about %s, while it served next to nothing", FormatLatency(q.queued.mean(point.queued)))
	return f
}

// findSilentPods checks whether pods of a workload run, but have read no request during t.
func (d *diagnosis) findSilentPods(w Endpoint, t *trouble) *finding {
	// At its edges, requests are on their way or not counted yet.
	inner := period{t.start.Add(step), earliest(t.end, d.Complete).Add(-2 * slack)}
	if !t.isDelayed() || inner.length() < slack {
		return nil
	}
	served := d.served(w)
	othersRead := served.any(isReadDuring(inner))
	if othersRead && d.hasStopped(served, inner) {
		return nil // all pods get next to nothing, so the silence of some is chance
	}
	silent := d.listSilentPods(w, t, inner, othersRead)
	if len(silent) == 0 {
		return nil
	}
	f := d.newFrozen(w, silent[0], t)
	// One pod that has left requests unread shows that the mesh works.
	isWithheld := func(pod string) bool { return d.findWithheld(w, pod, d.lastRead(w, pod, t), inner.end) != nil }
	if !t.isServed() && len(slicesx.Filter(silent, isWithheld)) == len(silent) {
		f = d.findWithheld(w, silent[0], d.lastRead(w, silent[0], t), inner.end)
	}
	switch {
	case len(silent) > 1:
		f.Pod = ""
	case othersRead && f.Kind == KindUnreachable:
		f.Summary = fmt.Sprintf("the requests do not reach one pod of %s: %s", d.name(w), f.Pod)
	case othersRead:
		f.Kind = KindReplica
		f.Summary = fmt.Sprintf("one pod of %s has stopped answering: %s", d.name(w), f.Pod)
		f.addEvidence("the other pods go on answering")
	}
	return f
}

// listSilentPods returns the running pods of w that have read no request in inner, a part of t, and for which
// neither chance nor the network explains that. othersRead says whether any pod of w has read a request then.
func (d *diagnosis) listSilentPods(w Endpoint, t *trouble, inner period, othersRead bool) []string {
	var silent []string
	for _, ps := range groupBy(d.served(w), podOf) {
		pod := podOf(ps[0])
		if ps.any(isReadDuring(inner)) || !d.wasRunning(w, pod, inner.end) {
			continue
		}
		// Beside pods that do get requests, a silence must be longer than chance makes it.
		if othersRead && !d.hasStopped(ps, inner) {
			continue
		}
		// A pod that gets no requests because of the network is silent too, but its process still runs.
		isStuck := d.isStopped(w, pod, t.period) && !t.bad.mostly(point.isConnect)
		if isStuck || (othersRead && !d.connectsFail(t)) {
			silent = append(silent, pod)
		}
	}
	return silent
}

// isReadDuring returns a test of whether the server has read a point's requests from its socket during when.
func isReadDuring(when period) func(point) bool {
	return func(p point) bool {
		queued := p.Queued / time.Duration(p.Requests)
		return when.overlap(period{p.First.Add(queued), p.Last.Add(queued)}) >= 0
	}
}

// lastRead returns the start of the last request that a pod has read before it fell silent in t, or zero.
func (d *diagnosis) lastRead(w Endpoint, pod string, t *trouble) (last time.Time) {
	for _, p := range d.served(w).before(t.start.Add(step)) {
		if podOf(p) == pod {
			last = latest(last, p.Last)
		}
	}
	return last
}

func (d *diagnosis) newFrozen(w Endpoint, pod string, t *trouble) *finding {
	f := newFinding(KindFrozen, w, "%s has stopped answering", d.name(w))
	f.Pod = pod
	f.notBefore = latest(t.began, d.lastRead(w, pod, t))
	f.addEvidence("it is running, but has read no request for %s", FormatLatency(t.end.Sub(f.notBefore)))
	if d.isStopped(w, pod, t.period) {
		f.addEvidence("it has used no CPU time, so its process is stopped or nothing reaches it")
	}
	d.suggestKubectl(f, "describe", "pod", pod)
	return f
}
