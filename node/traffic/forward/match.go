package forward

import (
	"context"
	"time"

	"trivet/internal/http/http1"
	"trivet/internal/http/httpfilter"
	"trivet/tunnel/httproute"
)

// Limits of the filters of wiretaps, in the steps of package httpfilter.
const (
	// inlineTapSteps is what one may take on the request's path. Copying its input would cost more.
	inlineTapSteps = 256
	// portTapRate is what those of a port may take per second elsewhere, about 8% of a CPU.
	portTapRate = 5 << 20
	// maxTapSteps is what one may take on one request.
	maxTapSteps = 8 << 20
)

// matchFilters returns the first filter that takes req, or nil, and the CPU time spent.
func (r *requestRouter) matchFilters(filters []*ruleRoute, req *http1.Request) (taker *ruleRoute, work time.Duration) {
	budget := httpfilter.NewBudget(httpfilter.PortSteps, len(filters))
	for _, rr := range filters {
		matched, decided := budget.Match(rr.Filter, req)
		if matched && !rr.route.away.Load() {
			taker = rr
			break
		}
		if matched {
			r.pod.missed.add(rr.Target, reasonOwnerAway, false, 1)
		} else if !decided {
			r.recordTooCostly(rr)
		}
	}
	return taker, time.Duration(budget.Steps) * httpfilter.StepTime
}

// matchTaps adds the wiretaps that may want req to d, whose destination is decided. It leaves
// all but the cheapest decisions to d.Confirm.
func (r *requestRouter) matchTaps(taps []*ruleRoute, req *http1.Request, d *httproute.Decision) {
	var undecided map[*httproute.Tap]*http1.Request
	for _, rr := range taps {
		// The response of a colleague's process is neither the workload's nor theirs to show.
		if rr.Catch != nil && d.To != (application{}) {
			if d.To == r.pod.Routes.rulesOf(r.port()).plain {
				r.warnPortTaken(rr)
			}
			continue
		}
		budget := httpfilter.NewBudget(inlineTapSteps, 1)
		matched, decided := budget.Match(rr.Filter, req)
		if matched {
			r.countCopy(rr)
			d.Taps = append(d.Taps, rr.tap)
		}
		if decided {
			continue
		}
		parts := rr.extract(req, len(taps))
		if parts == nil {
			r.recordTooCostly(rr)
			continue
		}
		if undecided == nil {
			undecided = map[*httproute.Tap]*http1.Request{}
			d.Confirm = r.confirmTaps(undecided)
		}
		undecided[rr.tap], d.Taps = parts, append(d.Taps, rr.tap)
	}
}

// extract returns what the filter of a wiretap needs of req, or nil if it has used up its part
// of portTapRate.
func (rr *ruleRoute) extract(req *http1.Request, tapsOfPort int) *http1.Request {
	if rr.steps.Tokens() <= 0 {
		return nil
	}
	parts, steps := rr.Filter.Extract(req)
	rr.steps.ReserveN(time.Now(), min(steps*tapsOfPort, maxTapSteps))
	if steps > maxTapSteps {
		return nil
	}
	return parts
}

// confirmTaps returns a function for [httproute.Decision.Confirm].
func (r *requestRouter) confirmTaps(undecided map[*httproute.Tap]*http1.Request) func(context.Context, *httproute.Tap) bool {
	return func(ctx context.Context, tap *httproute.Tap) bool {
		rr, parts := tap.To.(*ruleRoute), undecided[tap]
		if parts == nil {
			return true
		}
		select {
		case r.forwarder.matchers <- struct{}{}:
			defer func() { <-r.forwarder.matchers }()
		case <-ctx.Done():
			tap.OnDrop()
			return false
		}
		matched := rr.Filter.Match(parts)
		if matched {
			r.countCopy(rr)
		}
		return matched
	}
}

// countCopy counts a request that the filter of a wiretap selects. A catch counts only what it sends.
func (r *requestRouter) countCopy(rr *ruleRoute) {
	if rr.Catch == nil {
		r.forwarder.cfg.Meter.countRequest(rr.Intercept)
	}
}

// recordTooCostly tells the owner of rr that its filter was skipped for a request.
func (r *requestRouter) recordTooCostly(rr *ruleRoute) {
	r.forwarder.metrics.filtersSkipped.Inc()
	r.pod.missed.add(rr.Target, reasonFilterLimit, false, 1)
	r.pod.Warn(rr.Target, Warning{
		Message: "the filter is too expensive for some requests, which it therefore does not see",
		Hint:    "use an exact value, or a shorter expression that contains literal text",
	})
}
