package diagnosis_test

import "trivet/client/diagnosis"

var _ = addCases(diagnosis.KindFrozen, map[string]testCase{
	"a frozen dependency without a decoder": {
		plant: func(s *shop) {
			s.when("cache", "", func(h *hop) { h.unread = true })
			s.setUsage(s.recent, "cache", diagnosis.Usage{})
		},
		want: []string{"frozen: cache has stopped answering"},
	},
})
