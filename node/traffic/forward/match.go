//go:build linux

package forward

import (
	"trivet/internal/http/http1"
)

var overlapped = Warning{
	Message: "a request that matches your conditions went to another intercept that it also matches",
	Hint:    "a key comes before headers, and headers before routes; trivet list shows the other intercepts",
}

var crowded = Warning{
	Message: "intercepted requests of this port got status 503, because they were taking the streams of an HTTP/2 connection from others",
	Hint:    "keep fewer requests open at once, or spread them over more connections",
}

// matchFilters returns the first filter that takes req, or nil. It tells the owners of the other
// filters that match.
func (r *requestRouter) matchFilters(filters []*ruleRoute, req *http1.Request) (taker *ruleRoute) {
	for _, rr := range filters {
		switch {
		case !rr.Filter.Match(req):
		case taker != nil:
			r.pod.Warn(rr.Target, overlapped)
		case rr.route.away.Load():
			r.pod.missed.add(rr.Target, reasonOwnerAway, false, 1)
		default:
			taker = rr
		}
	}
	return taker
}
