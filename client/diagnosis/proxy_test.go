package diagnosis_test

import (
	"net/netip"
	"time"

	"trivet/client/diagnosis"
)

// silenceAPI has a mesh's proxy, in the pod that proxyOf names, pass requests to api. Recently, api reads
// none and uses no CPU time. isPassed says whether the proxy goes on sending them.
func (s *shop) silenceAPI(proxyOf func(pod string) string, isPassed bool) {
	s.setUsage(s.recent, "api", diagnosis.Usage{})
	s.change(s.always, "api", func(h *hop) {
		h.unread = s.recent.has(h.at)
		r := &row{
			start: h.at, latency: h.work, pod: proxyOf(h.pod), container: "istio-proxy", side: "client", peer: "api",
			address: netip.AddrPortFrom(sidecarAddress.Addr(), 8080), protocol: "http", verb: h.verb, name: h.name, outcome: "ok",
		}
		if h.unread {
			r.latency = forever
		}
		if isPassed || !h.unread {
			s.rows = append(s.rows, r)
		}
	})
}

func ownPod(pod string) string { return pod }
func nodeProxy(string) string  { return "ztunnel-v1-0" }

// addPooler puts a proxy for db in the pods of api. It adds a delay to the recent statements.
func (s *shop) addPooler(held time.Duration) {
	s.when("db", "", func(h *hop) { h.lag += held })
	s.edits = append(s.edits, func() {
		for _, r := range s.rows {
			if r.side != "client" || r.service != "db" {
				continue
			}
			served, onward := *r, *r
			r.service, r.peer, r.address = "", "api", netip.MustParseAddrPort("127.0.0.1:5432")
			served.container, served.side, served.service, served.peer, served.address = "pooler", "server", "", "api", r.address
			onward.container = "pooler"
			if s.recent.has(r.start) {
				onward.start, onward.latency = r.start.Add(held), r.latency-held
			}
			s.rows = append(s.rows, &served, &onward)
		}
	})
}

var _ = addCases("proxies", map[string]testCase{
	"the node's proxy is stopped": {
		plant: func(s *shop) { s.silenceAPI(nodeProxy, false) },
		want:  []string{"unreachable: the requests do not reach api"}, has: "kubectl logs ztunnel-v1-0 -c istio-proxy", lacks: "CPU",
	},
	"the node's proxy is stopped, and the caller only waits": {
		plant: func(s *shop) {
			s.silenceAPI(nodeProxy, false)
			s.setUsage(s.recent, "api", diagnosis.Usage{CPU: ms})
			s.setUsage(s.recent, "web", diagnosis.Usage{})
		},
		want: []string{"frozen: api does not answer web (not known)"},
	},
	"the sidecars are stopped": {
		plant: func(s *shop) { s.silenceAPI(ownPod, false) },
		want:  []string{"unreachable: the requests do not reach api"},
	},
	"a stopped program behind the node's proxy": {
		plant: func(s *shop) { s.silenceAPI(nodeProxy, true) },
		want:  []string{"frozen: api has stopped answering"},
	},
	"a stopped program behind its sidecar": {
		plant: func(s *shop) { s.silenceAPI(ownPod, true) },
		want:  []string{"frozen: api has stopped answering"},
	},
	"a healthy pooler": {plant: func(s *shop) { s.addPooler(0) }},
	"a slow database behind a pooler": {
		plant: func(s *shop) { s.addPooler(0); s.when("db", "SELECT", delay(900*ms)) },
		want:  []string{"slow: db has become slow in api's SELECT"},
	},
	"a refused statement behind a pooler": {
		plant: func(s *shop) { s.addPooler(0); s.when("db", "INSERT", status("42P01")) },
		want:  []string{"statement: db refuses api's INSERT (undefined table)"},
	},
	"statements wait in a pooler": {
		plant: func(s *shop) { s.addPooler(900 * ms) },
		want:  []string{"unreachable: api's calls to db wait in its sidecar pooler"}, has: "-c pooler",
	},
})
