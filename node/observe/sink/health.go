package sink

import (
	"fmt"
	"maps"
	"slices"
	"time"

	nodev1 "trivet/proto/trivet/node/v1"
)

// A sink that delays rows for lagWarning is slow, and one that does for lagCritical is stuck.
const (
	lagWarning  = 30 * time.Second
	lagCritical = 5 * time.Minute
)

// Check returns a problem for each module that a sink fails on or lags behind.
func (r *Router) Check() (problems []*nodev1.HealthProblem) {
	for _, sink := range r.sinks {
		all := sink.Status()
		for _, module := range slices.Sorted(maps.Keys(all)) {
			switch s := all[module]; {
			case s.Err != nil:
				problems = append(problems, &nodev1.HealthProblem{
					Check: "sink", Critical: true, Message: fmt.Sprintf("%s is failing for module %s: %v", sink.Name(), module, s.Err),
				})
			case s.Lag >= lagWarning:
				problems = append(problems, &nodev1.HealthProblem{
					Check: "sink", Critical: s.Lag >= lagCritical,
					Message: fmt.Sprintf("%s is %s behind for module %s, with %d rows pending",
						sink.Name(), s.Lag.Round(time.Second), module, s.Pending),
				})
			}
		}
	}
	return problems
}
