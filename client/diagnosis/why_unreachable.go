package diagnosis

// KindUnreachable names a workload that is cut off from a caller, or to which the network is slow.
const KindUnreachable Kind = "unreachable"

var _ = register(rule{kind: KindUnreachable, rank: 130, onLink: (*diagnosis).findNetworkFault})

const (
	// A server that has spent less than maxServerShare of the time of some calls has not delayed them.
	maxServerShare = 0.5
	// minReadShare is the part of its requests that a server must have read, for its times to stand for all.
	minReadShare = 0.25
)

func (d *diagnosis) findNetworkFault(t *trouble) *finding {
	if t.gotPromptAnswers() {
		return nil
	}
	server := d.server(t)
	from, to := d.name(t.self), d.name(t.peer)
	var f *finding
	switch {
	case d.connectsFail(t) && t.bad.mostly(func(p point) bool { return p.isGood() && p.Max < stuck }):
		// Only a lost packet delays a connection that the kernel then accepts.
		f = newFinding(KindUnreachable, t.peer, "packets between %s and %s are lost", from, to)
	case d.connectsFail(t):
		f = newFinding(KindUnreachable, t.peer, "%s cannot connect to %s", from, to)
	case t.hangs() && d.isRecorded(server) && d.servesOthers(server, t):
		f = newFinding(KindUnreachable, t.peer, "%s requests do not reach %s", possessive(from), to)
		f.addEvidence("%s answers its other callers", to)
	case d.isDelayedOutsideServer(t):
		f = newFinding(KindUnreachable, t.peer, "the network between %s and %s is slow", from, to)
		f.addEvidence("%s itself answered in %s", to, FormatLatency(d.served(server).during(t.period).percentile(0.5)))
	default:
		return nil
	}
	f.isPlain = true
	return f
}

// servesOthers reports whether a server answered other workloads than that of t meanwhile.
func (d *diagnosis) servesOthers(w Endpoint, t *trouble) bool {
	return d.served(w).during(t.widen(-step)).any(func(p point) bool {
		return p.isGood() && p.series.Caller != t.self && p.series.Caller.Workload != ""
	})
}

// isDelayedOutsideServer reports whether the calls of t were slow although their server has answered them quickly.
func (d *diagnosis) isDelayedOutsideServer(t *trouble) bool {
	server := d.server(t)
	if !t.isDelayed() || t.hangs() || !d.isRecorded(server) || d.arrivedShare(server, t.period) < minReadShare {
		return false
	}
	return ratio(d.served(server).during(t.period).mean(point.took), t.bad.mean(point.took)) < maxServerShare
}
