package diagnosis_test

import "trivet/client/diagnosis"

// silence leaves the recent requests to a service unread, and gives its pods a usage.
func (s *shop) silence(name string, u diagnosis.Usage) {
	s.when(name, "", func(h *hop) { h.unread = true })
	s.setUsage(s.recent, name, u)
}

var _ = addCases(diagnosis.KindFrozen, map[string]testCase{
	"a frozen dependency without a decoder": {
		plant: func(s *shop) { s.silence("cache", diagnosis.Usage{Stopped: true}) },
		want:  []string{"frozen: cache has stopped answering"}, has: "its process is stopped",
	},
	"a deadlock that leaves requests unread": {
		plant: func(s *shop) { s.silence("db", diagnosis.Usage{HasInput: true}) },
		want:  []string{"frozen: db has stopped answering"}, has: "lay there unread",
	},
	"a node's proxy that the reader cannot see is stopped": {
		plant: func(s *shop) { s.silence("api", diagnosis.Usage{LacksInput: true}) },
		want:  []string{"unreachable: the requests do not reach api"}, has: "trivet top --all-namespaces",
	},
	"the same, and the caller only waits": {
		plant: func(s *shop) {
			s.silence("api", diagnosis.Usage{LacksInput: true})
			s.setUsage(s.recent, "web", diagnosis.Usage{LacksInput: true})
		},
		want: []string{"unreachable: the requests do not reach api"},
	},
	"the same, beside a stopped container that serves nothing": {
		plant: func(s *shop) {
			s.silence("api", diagnosis.Usage{LacksInput: true})
			s.api.sidecars = []string{"logs"}
			s.setUsage(s.recent, "logs", diagnosis.Usage{Stopped: true})
		},
		want: []string{"unreachable: the requests do not reach api"},
	},
	"the same, and the caller holds a request while it gets no more": {
		plant: func(s *shop) {
			s.silence("api", diagnosis.Usage{LacksInput: true})
			s.setUsage(s.recent, "web", diagnosis.Usage{LacksInput: true})
			s.when("web", "", func(h *hop) { h.unread = h.at.Sub(s.recent.from) > 600*ms })
		},
		want: []string{"unreachable: the requests do not reach api"},
	},
	"an older node, which does not say why a program is idle": {
		plant: func(s *shop) { s.silence("api", diagnosis.Usage{}) },
		want:  []string{"frozen: api reads no requests (not known)"},
	},
})
