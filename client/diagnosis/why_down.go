package diagnosis

import (
	"fmt"
	"slices"
	"time"

	operatorv1 "trivet/proto/trivet/operator/v1"
)

// KindDown names a workload that has no ready pod or refuses connections, or a Service that selects no pod.
const KindDown Kind = "down"

var _ = register(rule{
	kind: KindDown, rank: 110,
	inPods:        (*diagnosis).findUnreadyWorkload,
	onLink:        (*diagnosis).findMissingServer,
	inSilence:     (*diagnosis).findLostDependency,
	followsOutage: true, // a readiness probe may check the dependencies
})

func (d *diagnosis) findUnreadyWorkload(w Endpoint) []*finding {
	pod, since := d.findStuckPod(w)
	if pod == nil || d.hasReadyPod(w) {
		return nil
	}
	return []*finding{d.newUnready(w, since)}
}

// findMissingServer checks whether the calls of t have no pod or no port to go to.
func (d *diagnosis) findMissingServer(t *trouble) *finding {
	if d.hasNoPodToCall(t) {
		if service := d.findOrphan(t); service != nil {
			return d.newOrphan(t.peer, service, t.start)
		}
		return d.newUnready(d.server(t), t.start)
	}
	if !t.bad.mostly(point.isRefused) {
		return nil
	}
	f := newFinding(KindDown, t.peer, "%s refuses connections", d.name(t.peer))
	f.isPlain = true
	if !d.hasEnded(t) {
		d.checkTargetPort(f, t)
	}
	return f
}

// hasNoPodToCall reports whether Kubernetes knows of no ready pod for the calls of t.
func (d *diagnosis) hasNoPodToCall(t *trouble) bool {
	// The catalog knows only the present.
	if t.gotPromptAnswers() || d.hasEnded(t) {
		return false
	}
	mayServe := func(w Endpoint) bool { return !d.isUnready(w) }
	return d.findOrphan(t) != nil || !slices.ContainsFunc(d.servers(t.peer), mayServe)
}

// isUnready reports whether a workload is known to have no ready pod.
func (d *diagnosis) isUnready(w Endpoint) bool { return d.Workloads[w] != nil && !d.hasReadyPod(w) }

// findOrphan returns the Service that the calls of t go to, if it selects no pod.
func (d *diagnosis) findOrphan(t *trouble) *operatorv1.Service {
	for _, p := range t.bad {
		if service := d.Orphans[Endpoint{Namespace: p.series.PeerNamespace, Service: p.series.PeerService}]; service != nil {
			return service
		}
	}
	return nil
}

// findLostDependency checks whether a workload has begun to fail when it stopped calling a server that has no endpoints.
// Clients that watch their servers' health, or look up their addresses, make no call that could fail.
func (d *diagnosis) findLostDependency(l link, known []*finding) *finding {
	lastCall := d.points[l].period().end
	i := slices.IndexFunc(known, func(f *finding) bool {
		isUnexplained := f.Workload == l.self && f.isPlain && f.isNew()
		return isUnexplained && f.span.end.Equal(d.End) && lastCall.Sub(f.span.start).Abs() <= maxPause
	})
	if i < 0 || d.End.Sub(lastCall) < lasting {
		return nil
	}
	since := known[i].span.start
	if service := d.Orphans[Endpoint{Namespace: l.peer.Namespace, Service: l.peer.Name()}]; service != nil {
		return d.newOrphan(l.peer, service, since)
	}
	if d.isUnready(l.peer) {
		return d.newUnready(l.peer, since)
	}
	return nil
}

func (d *diagnosis) newUnready(w Endpoint, since time.Time) *finding {
	f := newFinding(KindDown, w, "%s has no ready pod", d.name(w))
	f.state = period{since, d.End}
	if pods := d.pods(w); len(pods) > 0 {
		d.describeUnready(f, pods[0])
	} else if d.Workloads[w].GetDesired() == 0 {
		f.addEvidence("it is scaled to 0")
	}
	return f
}

func (d *diagnosis) newOrphan(peer Endpoint, s *operatorv1.Service, since time.Time) *finding {
	f := newFinding(KindDown, peer, "the Service %s selects no pod", d.name(Endpoint{Namespace: s.GetNamespace(), Service: s.GetName()}))
	f.state = period{since, d.End}
	f.addEvidence("its selector is %s", s.GetSelector())
	f.Next = []Command{{[]string{"kubectl", "get", "pods", "--show-labels"}, s.GetNamespace()}}
	return f
}

// checkTargetPort says to which port the Service of some refused calls sends them, and blames it if the pods declare another.
func (d *diagnosis) checkTargetPort(f *finding, t *trouble) {
	w := d.Workloads[d.server(t)]
	call := t.bad[0].series
	i := slices.IndexFunc(w.GetServicePorts(), func(p *operatorv1.ServicePort) bool {
		return p.GetService() == call.PeerService && p.GetPort() == int32(call.Peer.Port())
	})
	if i < 0 {
		return
	}
	target := w.GetServicePorts()[i].GetTarget()
	isTarget := func(p *operatorv1.Port) bool { return target == p.GetName() || target == fmt.Sprint(p.GetPort()) }
	if len(w.GetPorts()) == 0 || slices.ContainsFunc(w.GetPorts(), isTarget) {
		f.addEvidence("its pods are ready, and the Service %s sends connections to their port %s", call.PeerService, target)
		return
	}
	f.Summary = fmt.Sprintf("the Service %s sends connections to port %s, on which %s refuses them", call.PeerService, target, d.name(t.peer))
	f.addEvidence("its pods are ready, and declare port %d", w.GetPorts()[0].GetPort())
	d.suggestKubectl(f, "describe", "service", call.PeerService)
}
