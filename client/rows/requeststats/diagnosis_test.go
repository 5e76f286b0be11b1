package requeststats

import (
	"cmp"
	"fmt"
	"math/rand/v2"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/client/rows"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/rowtest"
)

const (
	ms = time.Millisecond
	// faultAge is how long before the report a fault begins.
	faultAge = 25 * time.Second
	forever  = time.Hour
)

// A hop is one call in a simulated shop. A fault changes its second half.
type hop struct {
	age                                        time.Duration
	n                                          int // of the customer
	from, to, fromPod, protocol, verb, subject string

	pod, status  string
	work, queued time.Duration
	// refused fails the connect. unread leaves the request in the server's socket.
	refused, unread bool
}

func (h *hop) isRecent() bool { return h.age < faultAge }

// A shop has the calls load -> web -> api -> db and api -> cache. api has two pods.
type shop struct {
	now       time.Time
	window    *window
	random    *rand.Rand
	fault     func(*hop)
	workloads map[string]*operatorv1.Workload
	// state changes the usage of a pod at an age.
	state func(pod string, age time.Duration, u *usage)
	// rate is the number of customers in a second.
	rate int
}

var (
	requestSchema = rowtest.ParseColumns("time:time namespace:text workload:text pod:text side:text protocol:text operation:text route:text " +
		"status:text outcome:text latency:duration queued:duration waited:duration peer_namespace:text peer_workload:text peer_address:ip peer_port:uint")
	usageSchema = rowtest.ParseColumns("time:time namespace:text workload:text pod:text duration:duration cpu:duration cpu_wait:duration " +
		"periods:uint throttled_periods:uint oom_kills:uint")
)

func newShop() *shop {
	s := &shop{
		now: time.Date(2026, 1, 2, 14, 0, 0, 0, time.Local), random: rand.New(rand.NewPCG(1, 2)), rate: 2,
		window: newWindow(Query{Namespace: "shop", Period: DefaultPeriod}), workloads: make(map[string]*operatorv1.Workload),
		fault: func(*hop) {}, state: func(string, time.Duration, *usage) {},
	}
	s.window.advance(s.now, nil)
	for _, pod := range []string{"load-v1-0", "web-v1-0", "api-v1-0", "api-v1-1", "db-v1-0", "cache-v1-0"} {
		s.addPod(pod, forever)
	}
	return s
}

func (s *shop) ago(d time.Duration) *timestamppb.Timestamp { return timestamppb.New(s.now.Add(-d)) }

func (s *shop) addPod(name string, age time.Duration) *operatorv1.Pod {
	parts := strings.Split(name, "-")
	w := ensure(s.workloads, parts[0])
	w.Namespace, w.Name, w.Kind, w.Desired = "shop", parts[0], "Deployment", 1
	pod := &operatorv1.Pod{Name: name, State: "ready", Revision: parts[1], Created: s.ago(age), StateSince: s.ago(age)}
	w.PodDetails = append(w.PodDetails, pod)
	return pod
}

func workloadOf(pod string) string { return strings.Split(pod, "-")[0] }

// record adds the row of a request that began at an age, or that of its wait if it has not ended.
func (s *shop) record(pod, side, peer string, h hop, latency time.Duration) {
	outcome := "ok"
	switch {
	case h.status == "unanswered":
		outcome, h.status = h.status, ""
	case h.status != "" && h.status != "NXDOMAIN" && h.status != "404":
		outcome = "error"
	}
	at, add := s.now.Add(-h.age), s.window.add
	var waited any
	if latency > h.age {
		at, add, waited, h.status, h.queued = s.now, s.window.addWaits, int(h.age), "", 0
		if h.age < time.Second {
			return
		}
	}
	if side == "client" {
		h.queued = 0
	}
	add(rows.Batch{Node: "n1", Block: rowtest.NewBlock(requestSchema, at, "shop", workloadOf(pod), pod, side, h.protocol, h.verb, h.subject,
		h.status, outcome, int(latency), int(h.queued), waited, "shop", peer, netip.MustParseAddr("10.96.0.10"), 53)})
}

// call simulates a hop and those below it.
func (s *shop) call(h hop) (latency time.Duration, ok bool) {
	h.from, h.pod = workloadOf(h.fromPod), h.to+"-v1-0"
	h.work = time.Duration((1 + s.random.ExpFloat64()) * float64(2*ms))
	if h.to == "api" {
		h.pod = fmt.Sprint("api-v1-", s.random.IntN(2))
	}
	s.fault(&h)
	switch {
	case h.refused:
		s.record(h.fromPod, "client", h.to, hop{age: h.age, protocol: "tcp", verb: "connect", status: "ECONNREFUSED"}, ms)
		return ms, false
	case h.unread:
		s.record(h.fromPod, "client", h.to, h, forever)
		return forever, false
	}
	latency = h.queued + ms/10
	for _, next := range h.below() {
		next.age, next.n, next.fromPod = h.age-latency, h.n, h.pod
		if next.age < 0 || h.status != "" {
			break
		}
		took, ok := s.call(next)
		latency += took
		if !ok {
			h.status = "500"
		}
	}
	latency += h.work
	if h.to != "" && h.queued < h.age {
		s.record(h.pod, "server", h.from, h, latency)
	}
	s.record(h.fromPod, "client", h.to, h, latency+ms/10)
	return latency + ms/5, h.status == ""
}

func (h *hop) below() []hop {
	switch {
	case h.to == "web":
		return []hop{{protocol: "dns", verb: "A", subject: "api.shop.svc.cluster.local"}, {to: "api", protocol: "http", verb: h.verb, subject: h.subject}}
	case h.to != "api":
		return nil
	case h.verb == "POST":
		return []hop{{to: "db", protocol: "postgres", verb: "INSERT", subject: "INSERT INTO orders VALUES (?)"}}
	}
	return []hop{{to: "cache", protocol: "unknown"}, {to: "db", protocol: "postgres", verb: "SELECT", subject: "SELECT * FROM items"}}
}

func (s *shop) diagnose() []Cause {
	for n, age := 0, DefaultPeriod; age > 0; n, age = n+1, age-time.Second/time.Duration(s.rate) {
		h := hop{age: age, n: n, fromPod: "load-v1-0", to: "web", protocol: "http", verb: "GET", subject: fmt.Sprint("/items/n", s.random.IntN(40))}
		if n%3 == 0 {
			h.verb, h.subject = "POST", "/order"
		}
		s.call(h)
	}
	var workloads []*operatorv1.Workload
	for _, w := range s.workloads {
		workloads = append(workloads, w)
		for _, pod := range w.GetPodDetails() {
			for age := DefaultPeriod - 2*time.Second; age > 0; age -= usageInterval {
				u := usage{cpu: 30 * ms, cpuWait: 5 * ms}
				s.state(pod.GetName(), age, &u)
				s.window.addUsage(rows.Batch{Node: "n1", Block: rowtest.NewBlock(usageSchema, s.now.Add(-age), "shop", w.GetName(), pod.GetName(),
					int(usageInterval), int(u.cpu), int(u.cpuWait), u.periods, u.throttled, u.oomKills)})
			}
		}
	}
	s.window.catalog = newCatalog(workloads)
	return s.window.report(time.Time{}).Causes
}

// when returns a fault that changes the recent hops to a workload.
func when(to string, change func(*hop)) func(*hop) {
	return func(h *hop) {
		if h.to == to && h.isRecent() {
			change(h)
		}
	}
}

// recently returns a state that changes the recent usage of a pod.
func recently(pod string, u usage) func(string, time.Duration, *usage) {
	return func(p string, age time.Duration, to *usage) {
		if p == pod && age < faultAge {
			*to = u
		}
	}
}

// rollOut replaces the pods of api by one that has a fault.
func (s *shop) rollOut(fault func(*hop)) {
	s.workloads["api"].PodDetails = nil
	s.addPod("api-v2-0", faultAge+5*time.Second)
	s.fault = func(h *hop) {
		if h.to == "api" && h.isRecent() {
			h.pod = "api-v2-0"
		}
		if h.pod == "api-v2-0" || h.fromPod == "api-v2-0" {
			fault(h)
		}
	}
}

func formatCause(c Cause) string {
	text := fmt.Sprintf("%s: %s", c.Kind, c.Summary)
	if !c.Ended.IsZero() {
		text += " (ended)"
	}
	return text
}

// Each fault has exactly the listed causes, at a low rate and at one that needs sampling.
func TestDiagnosis(t *testing.T) {
	refuse := func(h *hop) { h.refused = true }
	for name, c := range map[string]struct {
		plant func(*shop)
		want  []string
	}{
		"healthy": {func(*shop) {}, nil},
		"a route that has always been slow": {func(s *shop) {
			s.fault = func(h *hop) {
				if h.to == "api" && h.verb == "POST" {
					h.work = time.Duration(s.random.ExpFloat64() * float64(2*time.Second))
				}
			}
		}, nil},
		"one slow request": {func(s *shop) {
			s.fault = func(h *hop) {
				if h.to == "api" && h.n == 400 {
					h.work = 3 * time.Second
				}
			}
		}, nil},
		"long polls": {func(s *shop) {
			for range 20 {
				for age := DefaultPeriod - time.Duration(s.random.IntN(5000))*ms; age > 0; {
					took := time.Minute
					if s.random.IntN(3) > 0 {
						took = time.Duration(s.random.IntN(100)) * ms
					}
					poll := hop{age: age, protocol: "grpc", subject: "/Queue/Poll"}
					s.record("api-v1-0", "client", "db", poll, took)
					s.record("db-v1-0", "server", "api", poll, took)
					age -= took
				}
			}
		}, nil},
		"errors that the application handles": {func(s *shop) {
			for age := DefaultPeriod; age > 0; age -= 2 * time.Second {
				claim := hop{age: age, protocol: "postgres", verb: "INSERT", subject: "INSERT INTO claims"}
				if s.random.IntN(4) == 0 {
					claim.status = "23505"
				}
				s.record("api-v1-0", "client", "db", claim, ms)
				s.record("db-v1-0", "server", "api", claim, ms)
				s.record("api-v1-0", "client", "", hop{age: age, protocol: "dns", verb: "A", subject: "metadata.shop.svc.cluster.local", status: "NXDOMAIN"}, ms)
				s.record("web-v1-0", "server", "load", hop{age: age, protocol: "grpc", subject: "/Users/Get", status: "NOT_FOUND"}, ms)
			}
		}, nil},
		"a failing route": {func(s *shop) {
			s.fault = when("api", func(h *hop) {
				if h.verb == "POST" {
					h.status = "500"
				}
			})
		}, []string{"errors: api fails POST /order with HTTP 500"}},
		"a route that has always failed a little": {func(s *shop) {
			s.fault = func(h *hop) {
				if h.to == "api" && h.n%60 == 0 {
					h.status = "500"
				}
			}
		}, []string{"errors: api fails POST /order with HTTP 500"}},
		"routes that are gone": {func(s *shop) { s.fault = when("web", func(h *hop) { h.status = "404" }) }, []string{"errors: web fails 2 routes with HTTP 404"}},
		"a failing statement": {func(s *shop) {
			s.fault = when("db", func(h *hop) {
				if h.verb == "INSERT" {
					h.status = "23505"
				}
			})
		}, []string{"statement: db refuses api's INSERT (unique violation)"}},
		"a slow route": {func(s *shop) {
			s.fault = when("api", func(h *hop) {
				if h.verb == "GET" {
					h.work += 400 * ms
				}
			})
		}, []string{"slow: api has become slow in GET /items/{id}"}},
		"a stall in some requests that then succeed": {func(s *shop) {
			s.fault = when("api", func(h *hop) {
				if h.verb == "GET" && h.n%3 == 1 {
					h.work += 12 * time.Second
				}
			})
		}, []string{"slow: api has become slow in GET /items/{id}"}},
		"a slow statement": {func(s *shop) {
			s.fault = when("db", func(h *hop) {
				if h.verb == "SELECT" {
					h.work += 900 * ms
				}
			})
		}, []string{"slow: db has become slow in api's SELECT"}},
		"a lock": {func(s *shop) {
			s.fault = when("db", func(h *hop) {
				if h.verb == "INSERT" {
					h.work = forever
				}
			})
		}, []string{"blocked: db blocks api's INSERT, probably for a lock"}},
		"a lock that was released": {func(s *shop) {
			s.fault = func(h *hop) {
				if h.verb == "INSERT" && h.age > time.Minute && h.age < time.Minute+faultAge {
					h.work = h.age - time.Minute
				}
			}
		}, []string{"blocked: db blocks api's INSERT, probably for a lock (ended)"}},
		"a frozen dependency without a decoder": {func(s *shop) {
			s.fault, s.state = when("cache", func(h *hop) { h.unread = true }), recently("cache-v1-0", usage{})
		}, []string{"frozen: cache has stopped answering"}},
		"a frozen replica": {func(s *shop) {
			s.fault, s.state = when("api", func(h *hop) { h.unread = h.pod == "api-v1-1" }), recently("api-v1-1", usage{})
		}, []string{"replica: one pod of api has stopped answering: api-v1-1"}},
		"a dependency without pods": {func(s *shop) {
			s.fault, s.workloads["db"].PodDetails, s.workloads["db"].Desired = when("db", refuse), nil, 0
		}, []string{"down: db has no ready pod"}},
		"a closed port": {func(s *shop) { s.fault = when("db", refuse) }, []string{"down: db refuses connections"}},
		"a full worker pool": {func(s *shop) {
			s.fault = when("api", func(h *hop) { h.queued = (faultAge - h.age) / 4 })
			for age := faultAge; age > 0; age -= time.Second / 4 {
				s.record("api-v1-0", "server", "web", hop{age: age, protocol: "http", verb: "GET", subject: "/report"}, time.Second)
			}
		}, []string{"saturated: all workers of api are busy, so requests queue up"}},
		"throttling": {func(s *shop) {
			s.fault, s.state = when("web", func(h *hop) { h.work += 300 * ms }), recently("web-v1-0", usage{cpu: 50 * ms, periods: 49, throttled: 31})
		}, []string{"throttled: web is throttled by its CPU limit"}},
		"a noisy neighbor": {func(s *shop) {
			s.addPod("batch-v1-0", forever)
			s.fault = when("web", func(h *hop) { h.work += 300 * ms })
			s.state = func(pod string, age time.Duration, u *usage) {
				recently("web-v1-0", usage{cpu: 50 * ms, cpuWait: 4 * time.Second})(pod, age, u)
				recently("batch-v1-0", usage{cpu: 9 * time.Second})(pod, age, u)
			}
		}, []string{"contention: batch takes the CPUs of node n1 from other pods"}},
		"an OOM kill": {func(s *shop) {
			pod := s.workloads["db"].PodDetails[0]
			pod.State, pod.Restarts, pod.LastExit = "unready", 1, &operatorv1.ContainerExit{Reason: "OOMKilled", Code: 137, Time: s.ago(faultAge)}
			pod.StateSince, s.fault = s.ago(faultAge), when("db", refuse)
		}, []string{"oom: db was killed for lack of memory"}},
		"an OOM kill of one worker": {func(s *shop) {
			s.state = func(pod string, age time.Duration, u *usage) {
				if pod == "api-v1-0" && age < usageInterval {
					u.oomKills = 1
				}
			}
		}, []string{"oom: api was killed for lack of memory"}},
		"a DNS outage after a burst of errors": {func(s *shop) {
			s.fault = func(h *hop) {
				h.unread = h.protocol == "dns" && h.isRecent()
				if h.to == "api" && h.age > time.Minute && h.age < 3*time.Minute {
					h.status = "502"
				}
			}
		}, []string{"dns: cluster DNS does not answer", "errors: api fails 2 routes with HTTP 502 (ended)"}},
		"a name that is gone": {
			func(s *shop) { s.fault = when("", func(h *hop) { h.status = "NXDOMAIN" }) },
			[]string{"dns: web looks up api.shop.svc.cluster.local, which does not exist"},
		},
		"a failing replica": {func(s *shop) {
			s.fault = when("api", func(h *hop) {
				if h.pod == "api-v1-1" {
					h.status = "503"
				}
			})
		}, []string{"replica: one pod of api fails with HTTP 503: api-v1-1"}},
		"a replica that cannot reach the database": {func(s *shop) {
			s.fault = when("db", func(h *hop) { h.refused = h.fromPod == "api-v1-1" })
		}, []string{"replica: one pod of api has trouble with its calls to db: api-v1-1"}},
		"a revision that fails": {func(s *shop) { s.rollOut(func(h *hop) { h.status = "500" }) }, []string{"rollout: the new revision of api fails with HTTP 500"}},
		"a revision with a wrong statement": {func(s *shop) {
			s.rollOut(when("db", func(h *hop) { h.subject, h.status = "SELECT colour FROM items", "42703" }))
		}, []string{"rollout: the new revision of api has trouble with its calls to db"}},
		"a slower revision after a worse incident": {func(s *shop) {
			s.rollOut(when("api", func(h *hop) { h.work += 170 * ms }))
			rollOut := s.fault
			s.fault = func(h *hop) {
				rollOut(h)
				if h.to == "api" && h.age > 80*time.Second && h.age < 2*time.Minute {
					h.work += 4 * time.Second
				}
			}
		}, []string{"rollout: the new revision of api is slow"}},
		"a command that the server has never known": {func(s *shop) {
			for i := range 4 {
				probe := hop{age: faultAge - time.Duration(i)*ms, protocol: "redis", verb: "CLIENT", status: "ERR"}
				s.record("api-v1-0", "client", "cache", probe, ms)
				s.record("cache-v1-0", "server", "api", probe, ms)
			}
		}, nil},
		"too many connections": {func(s *shop) {
			s.fault = when("db", func(h *hop) { h.verb, h.subject, h.status = "connect", "", "53300" })
		}, []string{"statement: db refuses new connections (too many connections)"}},
		"a good revision": {func(s *shop) { s.rollOut(func(*hop) {}) }, nil},
		"a revision that does not start": {func(s *shop) {
			pod := s.addPod("api-v2-0", faultAge)
			pod.State, pod.WaitingReason = "unready", "ImagePullBackOff"
		}, []string{"rollout: the new revision of api does not start"}},
		"two faults": {func(s *shop) {
			s.fault = func(h *hop) {
				switch {
				case h.verb == "INSERT" && h.isRecent():
					h.status = "53100"
				case h.to == "api" && h.verb == "GET" && h.age < 2*time.Minute:
					h.work += 150 * ms
				}
			}
		}, []string{"statement: db refuses api's INSERT (disk full)", "slow: api has become slow in GET /items/{id}"}},
	} {
		for _, rate := range []int{2, 12} {
			t.Run(fmt.Sprint(name, "/", rate), func(t *testing.T) {
				t.Parallel()
				s := newShop()
				s.rate = rate
				c.plant(s)
				causes := s.diagnose()
				var got []string
				for _, cause := range causes {
					got = append(got, formatCause(cause))
				}
				if !slices.Equal(got, c.want) {
					t.Fatalf("causes = %q, want %q\n%+v", got, c.want, causes)
				}
				isTimed := len(causes) > 0 && causes[0].Ended.IsZero() && !causes[0].Older
				if isTimed && s.now.Sub(causes[0].Since) > faultAge+lasting {
					t.Errorf("the fault began %s ago, not %s", faultAge, s.now.Sub(causes[0].Since))
				}
			})
		}
	}
}

func TestPatterns(t *testing.T) {
	routes := make(map[key]*cell)
	add := func(n int, requests uint64, format string) {
		for i := range n {
			path := strings.ReplaceAll(format, "*", fmt.Sprint("v", i))
			routes[key{protocol: "http", served: true, name: path}] = &cell{requests: requests}
		}
	}
	add(30, 1, "/wiki/*")
	add(1, 20, "/wiki/Special:Search")
	add(25, 1, "/users/*/posts")
	add(1, 1, "/users/jane.doe")
	add(4, 1, "/projects/*")
	add(30, 1, "/api/*/{id}")
	add(30, 1, "/*")
	learned := learnPatterns(routes)
	for path, want := range map[string]string{
		"/wiki/v3": "/wiki/{id}", "/users/v3/posts": "/users/{id}/posts", "/users/jane.doe": "/users/{id}",
		"/wiki/Special:Search": "", "/projects/v3": "", "/api/v3/{id}": "", "/v3": "",
	} {
		if got := learned.apply(key{name: path}).name; got != cmp.Or(want, path) {
			t.Errorf("%s becomes %s, want %s", path, got, cmp.Or(want, path))
		}
	}
}
