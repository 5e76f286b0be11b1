package sink

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"trivet/internal/health"
)

// A sink that delays rows for lagWarning is degraded, and one that does for lagCritical has stalled.
const (
	lagWarning  = 30 * time.Second
	lagCritical = 5 * time.Minute
)

// Check returns a problem for each module that a sink fails on or lags behind.
func (r *Router) Check() (problems []health.Check) {
	for _, sink := range r.sinks {
		all := sink.Status()
		for _, module := range slices.Sorted(maps.Keys(all)) {
			s, p := all[module], health.Check{Name: "sink", Level: health.Critical}
			switch {
			case s.Err != nil:
				p.Message = fmt.Sprintf("%s has stalled for module %s: %v", sink.Name(), module, s.Err)
			case s.Lag < lagWarning:
				continue
			case s.Lag < lagCritical:
				p.Level = health.Warning
				fallthrough
			default:
				p.Message = fmt.Sprintf("%s is %s behind for module %s, with %d rows pending",
					sink.Name(), s.Lag.Round(time.Second), module, s.Pending)
			}
			problems = append(problems, p)
		}
	}
	return problems
}
