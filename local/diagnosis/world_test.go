package diagnosis_test

import (
	"cmp"
	"fmt"
	"hash/crc32"
	"math"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/local/diagnosis"
	"trivet/local/requeststats"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/rowset"
	"trivet/test/kit/blocktest"
)

const (
	ms      = time.Millisecond
	forever = 10 * time.Hour
)

// A world is a simulated namespace. Pods are named WORKLOAD-REVISION-N.
type world struct {
	random     *rand.Rand
	start, now time.Time
	services   map[string]*service
	orphans    []*operatorv1.Service
	// timeout is how long a caller waits.
	timeout time.Duration
	// faults change the hops, and states the usage of a pod up to a time.
	faults []func(*hop)
	states []func(pod string, at time.Time, u *diagnosis.Usage)

	// sharesCgroup is set if the programs run outside containers. They then have a usage only while they leave connections unaccepted.
	sharesCgroup bool

	rows []*row
}

// A service is a workload, or a server outside the cluster if it has no pods at all.
type service struct {
	name, protocol string
	address        netip.AddrPort
	// target is the port to which its Service sends, if that is not the right one.
	target string
	// behind is the Service that selects it, if that is not its own.
	behind string
	// restarted is when its pods got new processes, if they did.
	restarted time.Time
	// isMeshed is set if its program gets all requests from a sidecar.
	isMeshed bool
	// sidecars are the containers of its pods beside the program's, which has no name. States select them by name, as they do pods.
	sidecars []string
	routes   []*route
	pods     []*pod
}

type pod struct {
	*operatorv1.Pod
	// It gets requests from ready until gone.
	ready, gone time.Time
}

type route struct {
	server     *service
	verb, name string
	// work is the median time that the server needs itself. spread is the deviation of its logarithm.
	work   time.Duration
	spread float64
	calls  []call
}

type call struct {
	*route
	// handled is set if the caller goes on after a failure.
	handled bool
}

// A hop is one request on its way. A fault changes the fields from pod on.
type hop struct {
	*route
	at            time.Time
	from, fromPod string
	weight        int

	pod, name, status string
	// work and queued are at the server, and lag is the time on the network.
	work, queued, lag time.Duration
	// connect is the status of a failed connect or handshake.
	connect string
	// unread leaves the request in the server's socket. skipped fails it without a trace, as a proxy without backends does.
	unread, skipped bool
}

func (h *hop) to(name string) bool { return h.server.name == name }

func newWorld(seed uint64, length time.Duration) *world {
	random := rand.New(rand.NewPCG(seed, 0))
	now := time.Date(2026, 1, 2, 14, 0, 0, 0, time.Local).Add(time.Duration(random.Int64N(int64(time.Minute))))
	return &world{random: random, start: now.Add(-length), now: now, services: make(map[string]*service), timeout: forever}
}

func (w *world) ago(d time.Duration) time.Time { return w.now.Add(-d) }

func (w *world) addService(name, protocol string, pods int) *service {
	s := &service{name: name, protocol: protocol, address: addressOf(name)}
	w.services[name] = s
	for range pods {
		s.addPod("v1", w.ago(forever))
	}
	return s
}

func (s *service) addPod(revision string, ready time.Time) *pod {
	created := timestamppb.New(ready.Add(-3 * time.Second))
	p := &pod{ready: ready, gone: ready.Add(2 * forever), Pod: &operatorv1.Pod{
		Name: fmt.Sprintf("%s-%s-%d", s.name, revision, len(s.pods)), State: "ready", Revision: revision, Created: created, StateSince: created,
	}}
	s.pods = append(s.pods, p)
	return p
}

// rollOut replaces the pods one by one, from a time on.
func (s *service) rollOut(revision string, at time.Time, pause time.Duration) {
	for _, old := range s.podsAt(at) {
		s.addPod(revision, at)
		old.gone, at = at.Add(pause/2), at.Add(pause)
	}
}

func (s *service) podsAt(at time.Time) []*pod {
	return slices.DeleteFunc(slices.Clone(s.pods), func(p *pod) bool { return at.Before(p.ready) || !at.Before(p.gone) })
}

func (s *service) addRoute(verb, name string, calls ...*route) *route {
	r := &route{server: s, verb: verb, name: name, work: 3 * ms, spread: 0.5}
	for _, c := range calls {
		r.calls = append(r.calls, call{route: c})
	}
	s.routes = append(s.routes, r)
	return r
}

// addressOf returns the address of a Service.
func addressOf(name string) netip.AddrPort {
	sum := crc32.ChecksumIEEE([]byte(name))
	return netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 96, byte(sum >> 8), byte(sum)}), 80)
}

// add records a hop at one of its ends.
func (w *world) add(h *hop, side string, latency time.Duration) {
	r := &row{
		start: h.at, latency: latency, pod: h.fromPod, side: side, address: h.server.address, weight: h.weight,
		protocol: h.server.protocol, verb: h.verb, name: h.name, status: h.status, outcome: "error",
	}
	switch {
	case side == "server":
		r.pod, r.peer, r.address, r.start, r.queued = h.pod, h.from, addressOf(h.from), h.at.Add(h.lag/2), h.queued
		if h.server.isMeshed {
			r.peer, r.address = "", sidecarAddress
		}
	case len(h.server.pods) > 0:
		r.service = h.server.name
	}
	isOpaque := r.protocol == "tls" || r.protocol == "unknown"
	switch {
	case h.connect == "certificate expired":
		r.verb, r.status = "handshake", h.connect
	case h.connect != "":
		r.protocol, r.verb, r.name, r.status = "tcp", "connect", "", h.connect
	case h.status == "unanswered":
		r.outcome, r.status = h.status, ""
	case isOpaque:
		r.outcome, r.status = "unknown", ""
	case h.status == "":
		r.outcome, r.status = "ok", map[string]string{"grpc": "OK"}[r.protocol]
	case h.status == "NXDOMAIN", r.protocol == "http" && h.status[0] == '4':
		r.outcome = "ok"
	}
	if s := w.services[workloadOf(r.pod)]; s != nil && h.at.Before(s.restarted) {
		r.pid = 1
	}
	if r.pod != "" {
		w.rows = append(w.rows, r)
	}
}

// send simulates a request and those below it. fromPod is empty outside the cluster.
func (w *world) send(r *route, at time.Time, fromPod string, weight int) (latency time.Duration, ok bool) {
	h := &hop{route: r, at: at, from: workloadOf(fromPod), fromPod: fromPod, weight: weight, name: r.name, lag: ms / 5}
	h.work = time.Duration(float64(r.work) * math.Exp(r.spread*w.random.NormFloat64()))
	if pods := r.server.podsAt(at); len(pods) > 0 {
		h.pod = pods[w.random.IntN(len(pods))].GetName()
	} else if len(r.server.pods) > 0 {
		h.connect = "ECONNREFUSED"
	}
	for _, fault := range w.faults {
		fault(h)
	}
	switch {
	case h.skipped:
		return 0, false
	case h.connect == "ECANCELED":
		latency = w.timeout
	case h.connect != "":
		latency = ms
	case h.unread:
		latency = 2 * forever
	default:
		latency = w.serve(h) + h.lag
	}
	if latency > w.timeout {
		latency, h.status = w.timeout, "unanswered"
	}
	w.add(h, "client", latency)
	return latency, h.status+h.connect == ""
}

func (w *world) serve(h *hop) (latency time.Duration) {
	latency = h.queued + ms/10
	for _, c := range h.calls {
		if h.status != "" || h.at.Add(latency).After(w.now) {
			break
		}
		took, ok := w.send(c.route, h.at.Add(h.lag/2+latency), h.pod, h.weight)
		latency += took
		if !ok && !c.handled {
			h.status = failureOf(h.server.protocol)
		}
	}
	latency += h.work
	w.add(h, "server", latency)
	return latency
}

func failureOf(protocol string) string {
	return map[string]string{
		"http":     "500",
		"grpc":     "INTERNAL",
		"postgres": "53100",
		"redis":    "OOM",
		"dns":      "SERVFAIL",
		"tls":      "500",
		"unknown":  "500",
	}[protocol]
}

// every calls do at a steady rate, from the start of the recording on.
func (w *world) every(interval time.Duration, do func(at time.Time, n int)) {
	for n, at := 0, w.start; at.Before(w.now); n, at = n+1, at.Add(interval) {
		do(at, n)
	}
}

// poll has pollers wait for work on a route, for up to a minute. busy is the share of the polls that get some at once.
func (w *world) poll(r *route, fromPod string, pollers int, busy func(time.Time) float64) {
	for range pollers {
		// The polls that are waiting when the recording begins have no rows.
		for at := w.start.Add(time.Duration(w.random.IntN(5000)) * ms); at.Before(w.now); {
			h := &hop{route: r, at: at, from: workloadOf(fromPod), fromPod: fromPod, pod: r.server.pods[0].GetName(), name: r.name}
			took := time.Minute
			if w.random.Float64() < busy(at) {
				took = time.Duration(w.random.ExpFloat64()*300+1) * ms
			}
			w.add(h, "client", took)
			w.add(h, "server", took)
			at = at.Add(took + ms)
		}
	}
}

var usageColumns = blocktest.ParseColumns("time:time namespace:text workload:text pod:text duration:duration cpu:duration cpu_wait:duration " +
	"periods:uint throttled_periods:uint oom_kills:uint disk:text disk_free:uint disk_size:uint tcp_sockets:uint container:text " +
	"unread:uint stopped:bool unaccepted:uint")

// watch returns a function that reports on the world. Its times must not decrease.
func (w *world) watch(t testing.TB) func(now time.Time) (*requeststats.Report, int) {
	slices.SortFunc(w.rows, func(a, b *row) int { return cmp.Compare(a.endNanos(), b.endNanos()) })
	n, usage := newNode("n1"), rowset.Block{Columns: usageColumns}
	for at := w.start.Add(3 * time.Second); at.Before(w.now); at = at.Add(5 * time.Second) {
		for _, s := range w.services {
			for _, p := range s.podsAt(at) {
				for _, container := range append([]string{""}, s.sidecars...) {
					if data := w.measure(p.GetName(), container, at); data != nil {
						usage.Len++
						usage.Data = append(usage.Data, data...)
					}
				}
			}
		}
	}
	n.stored["requests_pods"] = []rowset.Block{usage}
	return func(now time.Time) (*requeststats.Report, int) {
		w.rows = n.record(w.rows, now)
		return summarize(t, []*node{n}, "shop", w.list(now), w.start, now)
	}
}

// measure returns a container's row of requests_pods, or nil.
func (w *world) measure(pod, container string, at time.Time) []byte {
	u := diagnosis.Usage{CPU: 30 * ms, CPUWait: 5 * ms, DiskFree: 1 << 29}
	for _, state := range w.states {
		state(cmp.Or(container, pod), at, &u)
	}
	stopped := map[bool]int{true: 1}[u.Stopped]
	if w.sharesCgroup && !u.HasInput {
		return nil
	} else if w.sharesCgroup {
		return blocktest.NewBlock(usageColumns, at, "shop", workloadOf(pod), pod,
			nil, nil, nil, nil, nil, nil, nil, nil, nil, nil, container, nil, stopped, 22).Data
	}
	var unread any
	if u.HasInput {
		unread = 100
	} else if u.LacksInput {
		unread = 0
	}
	return blocktest.NewBlock(usageColumns, at, "shop", workloadOf(pod), pod, int(5*time.Second), int(u.CPU),
		int(u.CPUWait), u.Periods, u.Throttled, u.OOMKills, "/data", u.DiskFree, 1<<30, u.Sockets, container, unread, stopped, 0).Data
}

func (w *world) diagnose(t testing.TB) []diagnosis.Cause {
	report, _ := w.watch(t)(w.now)
	return report.Causes
}

func (w *world) list(now time.Time) *operatorv1.ListWorkloadsResponse {
	list := &operatorv1.ListWorkloadsResponse{OrphanServices: w.orphans}
	for _, s := range w.services {
		entry := &operatorv1.Workload{Namespace: "shop", Name: s.name, Kind: "Deployment", Ports: []*operatorv1.Port{{Port: 8080}}}
		if !slices.ContainsFunc(w.orphans, func(o *operatorv1.Service) bool { return o.GetName() == s.name }) {
			entry.ServicePorts = []*operatorv1.ServicePort{{Service: cmp.Or(s.behind, s.name), Port: 80, Target: cmp.Or(s.target, "8080")}}
		}
		for _, p := range s.pods {
			if now.After(p.GetCreated().AsTime()) && (now.Before(p.gone) || p.GetState() != "ready") {
				entry.PodDetails, entry.Desired = append(entry.PodDetails, p.Pod), entry.Desired+1
			}
		}
		if len(s.pods) > 0 {
			list.Workloads = append(list.Workloads, entry)
		}
	}
	return list
}

// A window is the time of a fault.
type window struct{ from, to time.Time }

func (p window) has(at time.Time) bool { return !at.Before(p.from) && at.Before(p.to) }

// change alters the hops to a service during p.
func (w *world) change(p window, name string, do func(*hop)) {
	w.faults = append(w.faults, func(h *hop) {
		if h.to(name) && p.has(h.at) {
			do(h)
		}
	})
}

// setUsage alters the usage of the pods whose names begin with prefix during p.
func (w *world) setUsage(p window, prefix string, to diagnosis.Usage) {
	w.states = append(w.states, func(pod string, at time.Time, u *diagnosis.Usage) {
		isSelected := prefix == "" || strings.HasPrefix(pod+"-", prefix+"-")
		if isSelected && p.has(at.Add(-time.Second)) {
			to.DiskFree = cmp.Or(to.DiskFree, u.DiskFree)
			*u = to
		}
	})
}

// restart gives a pod an exit, after which it runs again at once.
func (p *pod) restart(at time.Time, reason string) {
	p.Restarts++
	p.LastExit = &operatorv1.ContainerExit{Reason: reason, Code: 137, Time: timestamppb.New(at)}
}

// crash ends a pod for good, although the kubelet keeps restarting it.
func (p *pod) crash(at time.Time, reason string) {
	p.gone, p.State, p.StateSince, p.Restarts = at, "unready", timestamppb.New(at), 2
	p.LastExit = &operatorv1.ContainerExit{Reason: reason, Code: 137, Time: timestamppb.New(at.Add(10 * time.Second))}
}
