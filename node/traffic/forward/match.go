//go:build linux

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
// all but the cheapest decisions until the copy is sent, and adds its own CPU time to d.Work.
func (r *requestRouter) matchTaps(taps []*ruleRoute, req *http1.Request, d *httproute.Decision) {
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
		d.Work += time.Duration(budget.Steps) * httpfilter.StepTime
		if matched {
			r.countCopy(rr)
			d.Taps = append(d.Taps, rr.tap)
		}
		if decided {
			continue
		}
		size, affordable := rr.measure(req, len(taps))
		if size > 0 {
			d.Work += time.Duration(rr.Filter.CopySteps(req, size)) * httpfilter.StepTime
		}
		if !affordable {
			r.recordTooCostly(rr)
			continue
		}
		d.AddUndecided(rr.tap, size, func() httproute.ConfirmFunc { return r.confirmTap(rr, rr.Filter.Extract(req)) })
	}
}

// measure returns the bytes that the filter of a wiretap needs of req, unless it has used up its
// part of portTapRate.
func (rr *ruleRoute) measure(req *http1.Request, tapsOfPort int) (size int, affordable bool) {
	if rr.steps.Tokens() <= 0 {
		return 0, false
	}
	size, steps := rr.Filter.Measure(req)
	rr.steps.ReserveN(time.Now(), min(steps*tapsOfPort, maxTapSteps))
	return size, steps <= maxTapSteps
}

// confirmTap returns a function that applies the filter of rr to the parts of a request.
func (r *requestRouter) confirmTap(rr *ruleRoute, parts *http1.Request) httproute.ConfirmFunc {
	return func(ctx context.Context) bool {
		var matched bool
		if r.pod.tapWork.Do(ctx, func() { matched = rr.Filter.Match(parts) }) != nil {
			rr.tap.OnDrop()
		}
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
