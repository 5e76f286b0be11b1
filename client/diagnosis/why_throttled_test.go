package diagnosis_test

import "trivet/client/diagnosis"

var _ = addCases(diagnosis.KindThrottled, map[string]testCase{
	"throttling": {
		plant: func(s *shop) {
			s.when("web", "", delay(300*ms))
			s.setUsage(s.recent, "web", diagnosis.Usage{CPU: 50 * ms, Periods: 49, Throttled: 31})
		},
		want: []string{"throttled: web is throttled by its CPU limit"},
	},
	"throttling after a rise in traffic": {
		plant: func(s *shop) {
			s.when("web", "", delay(300*ms))
			s.setUsage(s.recent, "web", diagnosis.Usage{CPU: 50 * ms, Periods: 49, Throttled: 31})
			for at := s.recent.from; at.Before(s.now); at = at.Add(20 * ms) {
				s.send(s.items, at, "load-v1-0", 1)
			}
		},
		want: []string{"throttled: web is throttled by its CPU limit"}, has: "its requests rose from",
	},
})
