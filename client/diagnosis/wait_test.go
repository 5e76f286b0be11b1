package diagnosis_test

import (
	"testing"
	"time"
)

// addWorker adds a worker that takes jobs from a queue. It has a backlog until the last 100 s, and
// then each read ends after a timeout, with a status.
func (s *shop) addWorker(protocol, verb, name string, timeout time.Duration, emptyStatus string) {
	s.addService("worker", "", 1)
	read, done := s.addService("queue", protocol, 1).addRoute(verb, name), s.db.addRoute("UPDATE", "UPDATE jobs SET done = ?")
	for at := s.start; at.Before(s.now); {
		h := &hop{route: read, at: at, from: "worker", fromPod: "worker-v1-0", pod: "queue-v1-0", name: name}
		took, isIdle := ms, at.After(s.ago(100*time.Second))
		if isIdle {
			took = timeout
		}
		for _, side := range []string{"client", "server"} {
			s.add(h, side, took)
			if isIdle {
				s.rows[len(s.rows)-1].status = emptyStatus
			}
		}
		at = at.Add(took + ms)
		if !isIdle {
			s.send(done, at, "worker-v1-0", 1)
			at = at.Add(200 * ms)
		}
	}
}

var _ = addCases("waits", map[string]testCase{
	"BRPOP after a backlog":      {plant: func(s *shop) { s.addWorker("redis", "BRPOP", "", 2*time.Second, "") }},
	"XREADGROUP after a backlog": {plant: func(s *shop) { s.addWorker("redis", "XREADGROUP", "", 500*ms, "") }},
	"a stream of gRPC":           {plant: func(s *shop) { s.addWorker("grpc", "", "/Jobs/WatchJobs", 3*time.Second, "") }},
	"a poll by its path":         {plant: func(s *shop) { s.addWorker("http", "GET", "/jobs/poll", 2*time.Second, "") }},
	"a poll that ends empty":     {plant: func(s *shop) { s.addWorker("http", "GET", "/jobs/next", 2*time.Second, "204") }},
	"a poll with a timeout":      {plant: func(s *shop) { s.addWorker("http", "POST", "/", 20*time.Second, "") }},
	"a poll inside TLS":          {plant: func(s *shop) { s.addWorker("tls", "", "", 20*time.Second, "") }},
	"a slow command beside a blocking one": {
		plant: func(s *shop) {
			s.addWorker("redis", "BRPOP", "", 2*time.Second, "")
			s.api.routes[1].calls = append(s.api.routes[1].calls, call{route: s.services["queue"].addRoute("LPUSH", "")})
			s.when("queue", "LPUSH", delay(400*ms))
		},
		want: []string{"slow: queue has become slow in api's LPUSH"}, lacks: "BRPOP",
	},
	"a second hang of a caller that sends one request at a time": {
		plant: func(s *shop) {
			s.addService("worker", "", 1)
			get := s.addService("store", "http", 1).addRoute("GET", "/blob")
			s.change(window{s.ago(9 * time.Minute), s.ago(8 * time.Minute)}, "store", delay(time.Minute))
			s.when("store", "", delay(time.Hour))
			s.start = s.ago(12 * time.Minute)
			for at := s.start; at.Before(s.now); {
				took, _ := s.send(get, at, "worker-v1-0", 1)
				at = at.Add(took + 200*ms)
			}
		},
		want: []string{"blocked: store hangs on GET /blob"},
	},
	"good answers after the timeout of a call": {
		plant: func(s *shop) {
			s.timeout, s.recent.from = 12*time.Second, s.ago(90*time.Second)
			report := s.api.addRoute("GET", "/report")
			report.calls = []call{{s.addService("rates", "http", 1).addRoute("GET", "/rates"), true}}
			s.when("rates", "", func(h *hop) { h.connect = "ECANCELED" })
			for at := s.start; at.Before(s.now); {
				s.send(report, at, "", 1)
				at = at.Add(map[bool]time.Duration{true: s.timeout}[s.recent.has(at)] + 200*ms)
			}
		},
		want: []string{"unreachable: api cannot connect to rates"}, has: "GET /report",
	},
	"blocking reads that fail": {
		plant: func(s *shop) {
			s.addDependency("queue", "redis", 1, "BLPOP", "")
			s.when("queue", "", status("WRONGTYPE"))
		},
		want: []string{"statement: queue refuses api's BLPOP (WRONGTYPE)"},
	},
	"a request that waits for a reply on a queue": {
		plant: func(s *shop) {
			s.addDependency("queue", "redis", 1, "BLPOP", "")
			s.when("queue", "", delay(time.Second))
		},
		want: []string{"slow: api has become slow in POST /order (not known)"}, has: "what others send through queue",
	},
})

func TestWaitsAreNoLatency(t *testing.T) {
	s := newShop()
	s.addWorker("redis", "BRPOP", "", 2*time.Second, "")
	report, _ := s.watch(t)(s.now)
	if len(report.Observations) > 0 {
		t.Errorf("observations = %v, want none", report.Observations)
	}
	for _, w := range report.Workloads {
		if w.Name() == "worker" && (w.Calls.Requests == 0 || w.Calls.Max >= time.Second) {
			t.Errorf("the worker's %d calls took up to %s", w.Calls.Requests, w.Calls.Max)
		}
	}
}
