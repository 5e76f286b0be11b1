package requeststats

import (
	"cmp"
	"maps"
	"slices"
	"strings"
	"time"

	"trivet/client/rows"
	"trivet/internal/kube"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

// The positions of the names in usageColumns.
const (
	useTime = iota
	useNamespace
	useWorkload
	usePod
	useContainer
	useDuration
	useCPU
	useCPUWait
	usePeriods
	useThrottled
	useCPULimit
	useMemory
	useMemoryLimit
	useOOMKills
)

var usageColumns = []string{
	"time", "namespace", "workload", "pod", "container", "duration", "cpu", "cpu_wait", "periods", "throttled_periods",
	"cpu_limit", "memory", "memory_limit", "oom_kills",
}

const (
	// maxIntervals is about the number of intervals that a container keeps, for any period.
	maxIntervals = 75
	// cfsPeriod is the default period of a CPU quota, in the kernel and in the kubelet.
	cfsPeriod = 100 * time.Millisecond
)

// A usage describes a container in a period.
type usage struct {
	period
	cpu, cpuWait                 time.Duration
	periods, throttled, oomKills uint64
	// These are the latest values, in millicores and bytes. A limit is zero if there is none.
	cpuLimit, memory, memoryLimit uint64
}

// add extends u by the period that follows it.
func (u *usage) add(next usage) {
	u.period = period{cmp.Or(u.start, next.start), next.end}
	u.cpu += next.cpu
	u.cpuWait += next.cpuWait
	u.periods += next.periods
	u.throttled += next.throttled
	u.oomKills += next.oomKills
	u.cpuLimit, u.memory, u.memoryLimit = next.cpuLimit, next.memory, next.memoryLimit
}

// share returns d as a part of the period. For CPU time, that is a number of cores.
func (u usage) share(d time.Duration) float64 { return float64(d) / float64(max(u.length(), 1)) }

func (u usage) throttledShare() float64 { return float64(u.throttled) / float64(max(u.periods, 1)) }

// throttledTime is an upper bound, since the container ran for a part of each period.
func (u usage) throttledTime() time.Duration { return time.Duration(u.throttled) * cfsPeriod }

type containerID struct {
	workload  Endpoint
	pod, name string
}

// A container holds the rows of the table requests_pods for one container.
type container struct {
	containerID
	node      string
	intervals []usage // oldest first
}

// during adds up the intervals that overlap p. The result is zero if there are none.
func (c *container) during(p period) (sum usage) {
	for _, u := range c.intervals {
		if u.overlap(p) >= 0 {
			sum.add(u)
		}
	}
	return sum
}

// addUsage records rows of the table requests_pods.
func (w *window) addUsage(b rows.Batch) {
	for v := range records(b.Block, usageColumns) {
		id := containerID{Endpoint{Namespace: v.text(useNamespace), Workload: v.text(useWorkload)}, v.text(usePod), v.text(useContainer)}
		end := v.time(useTime)
		u := usage{
			period{end.Add(-v.duration(useDuration)), end},
			v.duration(useCPU), v.duration(useCPUWait),
			v[usePeriods].Number, v[useThrottled].Number, v[useOOMKills].Number, v[useCPULimit].Number, v[useMemory].Number, v[useMemoryLimit].Number,
		}
		c := ensure(w.containers, id)
		c.containerID, c.node = id, b.Node
		if last := len(c.intervals) - 1; last >= 0 && c.intervals[last].length() < w.query.Period/maxIntervals {
			c.intervals[last].add(u)
		} else {
			c.intervals = append(c.intervals, u)
		}
	}
}

// expireUsage forgets the intervals before the window.
func (w *window) expireUsage() {
	maps.DeleteFunc(w.containers, func(_ containerID, c *container) bool {
		c.intervals = slices.DeleteFunc(c.intervals, func(u usage) bool { return u.end.Before(w.start) })
		return len(c.intervals) == 0
	})
}

// A catalog holds what the servers know of workloads. It is empty for a reader who may not list them.
type catalog struct {
	workloads map[Endpoint]*operatorv1.Workload
	// backends lists the workloads of each Service.
	backends map[Endpoint][]Endpoint
}

func newCatalog(workloads []*operatorv1.Workload) catalog {
	c := catalog{make(map[Endpoint]*operatorv1.Workload), make(map[Endpoint][]Endpoint)}
	for _, w := range workloads {
		e := Endpoint{Namespace: w.GetNamespace(), Workload: w.GetName()}
		c.workloads[e] = w
		for _, port := range w.GetServicePorts() {
			service := Endpoint{Namespace: e.Namespace, Service: port.GetService()}
			if !slices.Contains(c.backends[service], e) {
				c.backends[service] = append(c.backends[service], e)
			}
		}
	}
	return c
}

// servers returns the workloads behind a Service, or else e itself.
func (c catalog) servers(e Endpoint) []Endpoint {
	if backends := c.backends[e]; len(backends) > 0 {
		return backends
	}
	return []Endpoint{e}
}

// pods returns a workload's pods, without those that are being deleted or have finished their work.
func (c catalog) pods(workload Endpoint) []*operatorv1.Pod {
	return filter(c.workloads[workload].GetPodDetails(), func(p *operatorv1.Pod) bool {
		completed := p.GetLastExit() != nil && p.GetLastExit().GetCode() == 0 && p.GetRestarts() == 0 && !isReady(p)
		return p.GetState() != "terminating" && !completed
	})
}

func isReady(p *operatorv1.Pod) bool { return p.GetState() == "ready" }

// isSidecar reports whether a container is a service mesh's proxy beside an application. In a
// gateway, it is the application.
func (c catalog) isSidecar(workload Endpoint, name string) bool {
	isAlone := func(p *operatorv1.Pod) bool { return len(p.GetContainers()) == 1 }
	return kube.IsMeshProxy(name) && !slices.ContainsFunc(c.workloads[workload].GetPodDetails(), isAlone)
}

// newestRevision returns the pods that have the template of the workload's newest pod, and when the first of
// them was created. There are none if the workload has no revisions.
func (c catalog) newestRevision(workload Endpoint) (pods []*operatorv1.Pod, created time.Time) {
	all := slices.SortedFunc(slices.Values(c.pods(workload)), func(a, b *operatorv1.Pod) int {
		return a.GetCreated().AsTime().Compare(b.GetCreated().AsTime())
	})
	if len(all) == 0 || all[len(all)-1].GetRevision() == "" {
		return nil, time.Time{}
	}
	pods = filter(all, func(p *operatorv1.Pod) bool { return p.GetRevision() == all[len(all)-1].GetRevision() })
	return pods, pods[0].GetCreated().AsTime()
}

// hasOtherRevision reports whether a pod, which may have been deleted, is known not to have a revision.
func (c catalog) hasOtherRevision(workload Endpoint, pod, revision string) bool {
	w := c.workloads[workload]
	if i := slices.IndexFunc(w.GetPodDetails(), func(p *operatorv1.Pod) bool { return p.GetName() == pod }); i >= 0 {
		return w.GetPodDetails()[i].GetRevision() != revision
	}
	// The name of a Deployment's pod includes its revision.
	return w.GetKind() == "Deployment" && !strings.Contains(pod, revision)
}
