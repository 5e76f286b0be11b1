package requeststats

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"trivet/internal/render"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

const (
	// usageInterval is the time between the rows of a container in requests_pods.
	usageInterval = 5 * time.Second
	// A pod gets startTime to become ready.
	startTime = 2 * time.Minute
	// A container that is throttled in heavyThrottling of its periods needs no slow request to be reported.
	heavyThrottling = 0.5
)

// containersOf returns the containers of a workload, or only those of one pod.
func (d *diagnosis) containersOf(w Endpoint, pod string) []*container {
	return filter(d.containers, func(c *container) bool { return c.workload == w && (pod == "" || c.pod == pod) })
}

// usage returns the usage of the workload's container that used the most CPU time in p.
func (d *diagnosis) usage(w Endpoint, p period) (most usage) {
	for _, c := range d.containersOf(w, "") {
		if u := c.during(p); u.cpu >= most.cpu {
			most = u
		}
	}
	return most
}

func (d *diagnosis) usedCPU(w Endpoint, p period) bool {
	return d.usage(w, p.widen(-usageInterval)).cpu > 0
}

// isStopped reports whether a pod is known to have used no CPU time in p, after its first moments.
func (d *diagnosis) isStopped(w Endpoint, pod string, p period) bool {
	var isKnown bool
	for _, c := range d.containersOf(w, pod) {
		for _, u := range c.intervals {
			isInside := u.start.After(p.start) && u.end.Before(p.end)
			if isInside && u.cpu > 0 && !d.isSidecar(w, c.name) {
				return false
			}
			isKnown = isKnown || isInside
		}
	}
	return isKnown
}

// wasRunning reports whether a pod ran until about t. Outside containers, it assumes so.
func (d *diagnosis) wasRunning(w Endpoint, pod string, t time.Time) bool {
	containers := d.containersOf(w, pod)
	return len(d.containersOf(w, "")) == 0 || slices.ContainsFunc(containers, func(c *container) bool {
		return c.during(period{t.Add(-usageInterval - 2*slack), t}).length() > 0
	})
}

// examinePods finds the faults that the state of pods shows, even without requests.
func (d *diagnosis) examinePods() (found []*Cause) {
	workloads := slices.Collect(maps.Keys(d.workloads))
	for _, c := range d.containers {
		workloads = append(workloads, c.workload)
		found = append(found, d.findHeavyThrottling(c))
	}
	slices.SortFunc(workloads, Endpoint.compare)
	for _, w := range slices.Compact(workloads) {
		exit := d.findExit(w, nil)
		found = append(found, exit)
		if exit == nil || !exit.isPresent {
			found = append(found, d.findStuckPod(w))
		}
	}
	return filter(found, func(c *Cause) bool { return c != nil })
}

// An exit is the end of a container, or the OOM kill of one of its processes.
type exit struct {
	period
	pod, container string
	code           int32
	isOOM          bool
}

// listExits returns the exits of a workload's containers in the report's period, oldest first.
func (d *diagnosis) listExits(w Endpoint) (exits []exit) {
	for _, p := range d.pods(w) {
		if e := p.GetLastExit(); e != nil && e.GetTime().AsTime().After(d.start) {
			at := e.GetTime().AsTime().Local()
			// Kubernetes keeps only the latest exit of a loop, which began when the pod became unready.
			first := at
			if !isReady(p) && p.GetStateSince() != nil {
				first = latest(earliest(at, p.GetStateSince().AsTime().Local()), d.start)
			}
			exits = append(exits, exit{period{first, at}, p.GetName(), e.GetContainer(), e.GetCode(), e.GetReason() == "OOMKilled"})
		}
	}
	for _, c := range d.containersOf(w, "") {
		for _, u := range filter(c.intervals, func(u usage) bool { return u.oomKills > 0 }) {
			exits = append(exits, exit{period: u.period, pod: c.pod, container: c.name, isOOM: true})
		}
	}
	slices.SortFunc(exits, func(a, b exit) int { return a.start.Compare(b.start) })
	return exits
}

// findExit checks whether a container of w has ended, and if s is not nil, whether that explains s.
func (d *diagnosis) findExit(w Endpoint, s *symptom) *Cause {
	exits := d.listExits(w)
	pods := d.pods(w)
	podOf := func(e exit) *operatorv1.Pod {
		if i := slices.IndexFunc(pods, func(p *operatorv1.Pod) bool { return p.GetName() == e.pod }); i >= 0 {
			return pods[i]
		}
		return nil
	}
	isDown := func(e exit) bool { return podOf(e) != nil && !isReady(podOf(e)) }
	if s != nil {
		isCutOff := s.bad.mostly(func(r sample) bool { return r.isConnect() || r.outcome == unanswered })
		exits = filter(exits, func(e exit) bool {
			atStart, meanwhile := e.widen(lasting).contains(s.start), e.overlap(s.period) > -lasting
			return atStart || (meanwhile && isCutOff) || (isDown(e) && s.end.After(e.start) && !s.isServed())
		})
	}
	if len(exits) == 0 {
		return nil
	}
	// A process that has lost a child to the OOM killer may exit later.
	e := exits[len(exits)-1]
	c := &Cause{Kind: KindCrash, Workload: w, Pod: e.pod, Since: exits[0].start, last: e.end, isPresent: slices.ContainsFunc(exits, isDown)}
	if s != nil {
		c.Since = earliest(c.Since, s.bad[0].end())
	}
	if c.isPresent {
		c.last = d.end
	}
	c.impact = 1 // as one failure a second
	at, restarts := e.end.Format(time.TimeOnly), podOf(e).GetRestarts()
	if slices.ContainsFunc(exits, func(e exit) bool { return e.isOOM }) {
		c.Kind, c.Summary = KindOOM, d.name(w)+" was killed for lack of memory"
		c.addEvidence("the kernel killed a process of %s at %s", describeContainer(e.pod, e.container), at)
		if limit := d.usage(w, d.period).memoryLimit; limit > 0 {
			c.addEvidence("its memory limit is %s", render.Bytes(limit))
		}
		d.suggestKubectl(c, "describe", "pod", e.pod)
	} else {
		c.Summary = fmt.Sprintf("%s has exited with code %d", d.name(w), e.code)
		c.addEvidence("%s ended at %s", describeContainer(e.pod, e.container), at)
		if restarts == 0 {
			d.suggestKubectl(c, "logs", e.pod, "-c", e.container)
		} else {
			d.suggestKubectl(c, "logs", e.pod, "-c", e.container, "--previous")
		}
	}
	if restarts > 1 {
		c.addEvidence("it has been restarted %d times", restarts)
	}
	d.noteRollout(c, podOf(e))
	return c
}

// noteRollout turns the failure of a pod to run into that of its revision, if that has just replaced one that works.
func (d *diagnosis) noteRollout(c *Cause, pod *operatorv1.Pod) {
	fresh, created := d.newestRevision(c.Workload)
	if !slices.Contains(fresh, pod) || slices.ContainsFunc(fresh, func(p *operatorv1.Pod) bool { return isReady(p) && p.GetRestarts() == 0 && p != pod }) {
		return
	}
	isOld := func(p *operatorv1.Pod) bool { return !slices.Contains(fresh, p) }
	isUnfinished := slices.ContainsFunc(d.pods(c.Workload), isOld)
	if !isUnfinished && (c.Since.Sub(created) > startTime || !d.hadOtherRevision(c.Workload, pod.GetRevision())) {
		return
	}
	c.addEvidence("its new revision was rolled out at %s", created.Local().Format(time.TimeOnly))
	// Lack of memory says more than that the revision is bad.
	if c.Kind != KindOOM && c.Kind != KindThrottled {
		c.Evidence = slices.Insert(c.Evidence, 0, c.Summary)
		c.Kind, c.Since, c.Summary = KindRollout, created.Local(), "the new revision of "+d.name(c.Workload)+" does not start"
	}
	d.suggestUndo(c)
}

// hadOtherRevision reports whether pods of another revision have recorded requests.
func (d *diagnosis) hadOtherRevision(w Endpoint, revision string) bool {
	for l, requests := range d.requests {
		if l.self == w && slices.ContainsFunc(requests.byPod(), func(ss samples) bool { return d.hasOtherRevision(w, ss[0].pod, revision) }) {
			return true
		}
	}
	return false
}

// findRollout checks whether the bad requests came with a new revision of the workload that recorded them.
func (d *diagnosis) findRollout(s *symptom) *Cause {
	fresh, created := d.newestRevision(s.self)
	if len(fresh) == 0 || s.start.Before(created) {
		return nil
	}
	revision, routes := fresh[0].GetRevision(), s.routes()
	isOld := func(r sample) bool { return r.start.Before(created) || d.hasOtherRevision(s.self, r.pod, revision) }
	similar := d.requests[s.link].where(func(r sample) bool { return routes[r.route] || s.bad[0].isConnect() || r.route.Protocol == "dns" })
	old := similar.where(isOld)
	failure := commonFailure(s.bad)
	isSameFailure := func(r sample) bool { return r.outcome == failure.outcome && r.status == failure.status }
	failedBefore := s.class == failing && old.where(isSameFailure).count() > old.count()*s.share/4
	workedAtFirst := similar.before(s.start).where(func(r sample) bool { return !isOld(r) }).count()*s.share >= minSamples
	if slices.ContainsFunc(s.bad, isOld) || failedBefore || workedAtFirst || !d.hadOtherRevision(s.self, revision) {
		return nil
	}
	c := &Cause{Kind: KindRollout, Workload: s.self, Summary: fmt.Sprintf("the new revision of %s %s", d.name(s.self), s.verb())}
	c.addEvidence("it was rolled out at %s, and the old revision had no such trouble", created.Local().Format(time.TimeOnly))
	if s.class == slow {
		d.addLoad(c, s)
	}
	d.suggestUndo(c)
	return c
}

// findStuckPod checks whether a pod of w cannot start, or has been unready for longer than a start takes.
func (d *diagnosis) findStuckPod(w Endpoint) *Cause {
	pods := d.pods(w)
	for _, p := range pods {
		if isReady(p) || p.GetCreated() == nil {
			continue
		}
		since := latest(p.GetCreated().AsTime(), p.GetStateSince().AsTime()).Local()
		reason, patience := p.GetWaitingReason(), lasting
		wasReady := since.Sub(p.GetCreated().AsTime()) > startTime
		if reason == "ContainerCreating" || reason == "PodInitializing" || (reason == "" && !wasReady) {
			patience = startTime
		}
		if d.end.Sub(since) < patience {
			continue
		}
		c := &Cause{Kind: KindDown, Workload: w, Pod: p.GetName(), Summary: d.name(w) + " has no ready pod", Since: since, last: d.end, isPresent: true}
		if slices.ContainsFunc(pods, isReady) {
			c.Kind, c.Summary = KindReplica, fmt.Sprintf("one pod of %s is not ready: %s", d.name(w), c.Pod)
		}
		c.addEvidence("pod %s is %s", c.Pod, describeState(p))
		d.suggestKubectl(c, "describe", "pod", c.Pod)
		d.noteRollout(c, p)
		return c
	}
	return nil
}

// findUnready checks whether the calls of s fail because their server has no ready pod.
func (d *diagnosis) findUnready(w Endpoint, s *symptom) *Cause {
	entry, pods := d.workloads[w], d.pods(w)
	workedSince := slices.ContainsFunc(d.requests[s.link].during(period{s.end.Add(slack), d.end}), func(r sample) bool { return r.outcome == succeeded })
	if entry == nil || slices.ContainsFunc(pods, isReady) || workedSince {
		return nil
	}
	// A server that hangs or lacks CPU time fails its probes too.
	if c := cmp.Or(d.findCPUShortage(w, s), d.findStuckPod(w)); c != nil && c.Kind != KindDown {
		return c
	}
	if slices.ContainsFunc(d.symptoms[w], func(other *symptom) bool { return !other.isMinor && other.overlap(s.period) > 0 }) && len(pods) > 0 {
		return nil
	}
	c := &Cause{Kind: KindDown, Workload: w, Summary: d.name(w) + " has no ready pod", last: d.end, isPresent: true}
	switch {
	case len(pods) > 0:
		c.addEvidence("pod %s is %s", pods[0].GetName(), describeState(pods[0]))
		d.suggestKubectl(c, "describe", "pod", pods[0].GetName())
	case entry.GetDesired() == 0:
		c.addEvidence("it is scaled to 0")
	}
	return c
}

// findLostDependency checks whether a workload began to fail when one that it used to call was lost. Clients
// that watch their servers' health, or look up their addresses, then make no calls that could fail.
func (d *diagnosis) findLostDependency(s *symptom) *Cause {
	for _, l := range d.links {
		if l.self != s.self || l.isServed() || !s.isNew {
			continue
		}
		calls := d.requests[l]
		if stopped := calls[len(calls)-1].end(); s.start.Sub(stopped).Abs() < lasting {
			asCall := &symptom{link: l, period: s.period, class: s.class, bad: s.bad}
			if c := cmp.Or(d.findExit(l.peer, asCall), d.findUnready(l.peer, asCall)); c != nil {
				return c
			}
		}
	}
	return nil
}

// findCPUShortage checks whether a container of w was kept from running for about as long as s was delayed.
func (d *diagnosis) findCPUShortage(w Endpoint, s *symptom) *Cause {
	if !s.isDelayed() {
		return nil
	}
	pod, bad := "", s.bad
	if w == s.self {
		bad = s.bad.byPod()[0]
		pod = bad[0].pod
	}
	// Requests that are in progress together share their delay.
	delay := min(bad.sum(sample.delay), s.length())
	for _, c := range d.containersOf(w, pod) {
		u := c.during(s.period)
		// The latest seconds have no row yet.
		needed := time.Duration(float64(delay) / 2 * min(float64(u.length())/float64(s.length()), 1))
		switch {
		case u.length() == 0:
		case u.throttledTime() >= needed && u.throttledShare() >= 0.1:
			return d.newThrottled(c, u)
		case u.cpuWait >= needed && u.cpuWait > max(u.cpu, u.length()/20):
			return d.newContention(c, u)
		}
	}
	return nil
}

// findHeavyThrottling checks whether a container has been throttled most of the time for a while.
func (d *diagnosis) findHeavyThrottling(c *container) *Cause {
	var since time.Time
	for _, u := range slices.Backward(c.intervals) {
		if u.throttledShare() < heavyThrottling || u.share(u.throttledTime()) < heavyThrottling/2 {
			break
		}
		since = u.start
	}
	u := c.during(period{since.Add(1), d.end})
	// Many programs use all that they may while they start.
	if since.IsZero() || u.length() < 2*lasting || d.end.Sub(u.end) > lasting {
		return nil
	}
	cause := d.newThrottled(c, u)
	cause.Since, cause.last, cause.isPresent = since, d.end, true
	return cause
}

func (d *diagnosis) newThrottled(c *container, u usage) *Cause {
	cause := &Cause{Kind: KindThrottled, Workload: c.workload, Pod: c.pod, Summary: d.name(c.workload) + " is throttled by its CPU limit"}
	cause.addEvidence("%s was throttled in %s of the periods in which it ran", describeContainer(c.pod, c.name), FormatShare(u.throttledShare()))
	if u.cpuLimit > 0 {
		cause.addEvidence("its limit is %dm", u.cpuLimit)
	}
	suggestProfile(cause)
	for _, p := range filter(d.pods(c.workload), func(p *operatorv1.Pod) bool { return p.GetName() == c.pod }) {
		cause.Since = u.start
		d.noteRollout(cause, p)
		cause.Since = time.Time{}
	}
	return cause
}

// newContention names the container that takes the CPU time for which victim waits, if the reader may see it.
func (d *diagnosis) newContention(victim *container, u usage) *Cause {
	c := &Cause{Kind: KindContention, Workload: victim.workload, node: victim.node, Summary: fmt.Sprintf("%s waits for a CPU, because node %s is busy", d.name(victim.workload), victim.node)}
	c.addEvidence("%s waited for a CPU %s of the time", describeContainer(victim.pod, victim.name), FormatShare(min(u.share(u.cpuWait), 1)))
	most := max(0.3, 2*u.share(u.cpu))
	for _, other := range d.containers {
		used := other.during(u.widen(-slack))
		if cores := used.share(used.cpu); other.node == victim.node && other.workload != victim.workload && cores > most {
			most, c.Workload, c.Pod = cores, other.workload, other.pod
		}
	}
	if c.Workload == victim.workload {
		c.Next = []Command{{[]string{"trivet", "top", "--all-namespaces"}, ""}}
		c.addEvidence("no workload in this report uses much CPU time there")
		return c
	}
	c.Summary = fmt.Sprintf("%s takes the CPUs of node %s from other pods", d.name(c.Workload), victim.node)
	c.addEvidence("pod %s uses %s cores", c.Pod, FormatNumber(most))
	suggestProfile(c)
	return c
}

// addLoad adds what is known about the work of a server that has become slow.
func (d *diagnosis) addLoad(c *Cause, s *symptom) {
	served := d.requests[link{self: c.Workload}]
	earlier := period{latest(d.start, s.start.Add(-2*time.Minute)), s.start}
	rate := func(p period) float64 { return served.during(p).count() / max(p.length(), time.Second).Seconds() }
	for _, l := range filter(d.links, func(l link) bool { return l.self == c.Workload && !l.isServed() && l.peer != clusterDNS }) {
		each := func(p period) float64 { return d.requests[l].during(p).count() / max(served.during(p).count(), 1) }
		if before, now := each(earlier), each(s.period); before > 0 && now >= max(2*before, minSamples) {
			c.addEvidence("it makes %s calls to %s for each request, instead of %s", FormatNumber(now), d.name(l.peer), FormatNumber(before))
		}
	}
	if before, now := rate(earlier), rate(s.period); earlier.length() >= minPast && before > 0 && now >= 2*before {
		c.addEvidence("its requests rose from %s to %s a second", FormatNumber(before), FormatNumber(now))
	}
	u := d.usage(c.Workload, s.period)
	if cores := u.share(u.cpu); cores >= 0.5 {
		c.addEvidence("it uses %s cores, and waits for a CPU %s of the time", FormatNumber(cores), FormatShare(min(u.share(u.cpuWait), 1)))
	}
	if u.memoryLimit > 0 && float64(u.memory) > 0.95*float64(u.memoryLimit) {
		c.addEvidence("its memory is at its limit of %s", render.Bytes(u.memoryLimit))
	}
	// A profile shows only time on a CPU.
	if isIdle := u.length() > 0 && u.cpu < min(s.bad.sum(sample.delay), s.length())/10; !isIdle {
		suggestProfile(c)
	}
}

func describeContainer(pod, container string) string {
	if container == "" || strings.HasPrefix(pod, container) {
		return "pod " + pod
	}
	return fmt.Sprintf("container %s of pod %s", container, pod)
}

func describeState(p *operatorv1.Pod) string {
	if reason := p.GetWaitingReason(); reason != "" {
		return "not running: " + reason
	}
	return p.GetState()
}
