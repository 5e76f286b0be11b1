package diagnosis_test

import (
	"time"

	"trivet/client/diagnosis"
)

var _ = addCases(diagnosis.KindOOM, map[string]testCase{
	"an OOM kill": {
		plant: func(s *shop) { s.db.pods[0].crash(s.recent.from, "OOMKilled") },
		want:  []string{"oom: db was killed for lack of memory"},
	},
	"an OOM kill of one worker": {
		plant: func(s *shop) {
			s.recent.from = s.ago(6 * time.Second)
			s.setUsage(s.recent, "api-v1-0", diagnosis.Usage{CPU: ms, OOMKills: 1})
		},
		want: []string{"oom: api was killed for lack of memory"},
	},
})
