package diagnosis_test

import (
	"time"

	"trivet/client/diagnosis"
)

var _ = addCases(diagnosis.KindSaturated, map[string]testCase{
	"a flood that takes all CPU time": {
		plant: func(s *shop) {
			s.when("web", "", delay(300*ms))
			s.setUsage(s.recent, "web", diagnosis.Usage{CPU: time.Second, CPUWait: 4 * time.Second})
			for at := s.recent.from; at.Before(s.now); at = at.Add(20 * ms) {
				s.send(s.items, at, "load-v1-0", 1)
			}
		},
		want: []string{"saturated: web gets more requests than it has CPU time for"}, has: "its requests rose",
	},
	"a full worker pool": {
		plant: func(s *shop) {
			report := s.api.addRoute("GET", "/report")
			report.work = time.Second
			s.when("api", "", func(h *hop) { h.queued = h.at.Sub(s.recent.from) / 4 })
			for at := s.recent.from; at.Before(s.now); at = at.Add(time.Second / 4) {
				s.send(report, at, "load-v1-0", 1)
			}
		},
		want: []string{"saturated: all workers of api are busy, so requests queue up"}, has: "GET /report takes 9",
	},
})
