package requeststats

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"trivet/internal/slicesx"
	"trivet/local/diagnosis"
	"trivet/rowset/requestcount"
)

// An Unknown counts the requests and calls of a workload whose outcome is not known for one reason.
type Unknown struct {
	Workload Endpoint `json:"workload"`
	Count    uint64   `json:"count"`
	Reason   Reason   `json:"reason"`
}

// A Reason says why an outcome is not known.
type Reason string

// Reasons.
const (
	StatusNotSeen Reason = "status not seen"
	EndNotSeen    Reason = "end not seen"
	NotDecoded    Reason = "not decoded"
	NotSampled    Reason = "not sampled"
	Encrypted     Reason = "encrypted"
	NoDecoder     Reason = "unknown protocol"
)

var explanations = map[Reason]string{
	StatusNotSeen: "the status could not be read, as on an HTTP/2 or gRPC connection that is older than the recording",
	EndNotSeen:    "the end of a long or streamed response was not seen",
	NotDecoded:    "the node has missed a part of the exchange",
	NotSampled:    "the node records only a sample at this rate",
	Encrypted:     "the traffic is encrypted",
	NoDecoder:     "trivet cannot read the protocol",
}

// Summary returns a sentence that does not name the workload.
func (u Unknown) Summary() string {
	requests := "requests"
	if u.Count == 1 {
		requests = "request"
	}
	return fmt.Sprintf("the outcome of %d %s is not known: %s", u.Count, requests, explanations[u.Reason])
}

// countUnknown returns how many requests of a series' cell have no known outcome, and why.
func countUnknown(s series, c *requestcount.Cell) (uint64, Reason) {
	switch outcome := diagnosis.Classify(&s.Key); {
	case outcome == diagnosis.Waiting:
		return 0, ""
	case outcome == diagnosis.Undecoded && !hidesRequests(s.Status):
		return 0, ""
	case outcome == diagnosis.Undecoded:
		return c.Requests, NotDecoded
	case outcome != diagnosis.Unknown:
		return c.Requests - c.Rows, NotSampled
	case s.Route.Opaque() && s.Protocol == "tls":
		return c.Requests, Encrypted
	case s.Route.Opaque():
		return c.Requests, NoDecoder
	case s.Status == "" && s.Route.HTTP():
		return c.Requests, StatusNotSeen
	}
	return c.Requests, EndNotSeen
}

// hidesRequests reports whether undecoded traffic with a status stands for requests. Traffic in one direction,
// such as a stream of logs, has none that could be missing.
func hidesRequests(status string) bool { return status != "encrypted" && status != "unknown protocol" }

// listUnknown counts the unknown outcomes of the selected workloads from start on, the most frequent first.
func (w *Window) listUnknown(all []series, start time.Time) (list []Unknown) {
	counts := make(map[Unknown]uint64)
	for _, s := range all {
		// Every machine has other processes that use TLS, trivet among them.
		if self := s.Route.Workload; self.Workload != "" && w.query.selects(self) {
			n, reason := countUnknown(s, s.countSince(start))
			counts[Unknown{Workload: self, Reason: reason}] += n
		}
	}
	for u, n := range counts {
		u.Count = n
		list = append(list, u)
	}
	slices.SortFunc(list, func(a, b Unknown) int {
		return cmp.Or(cmp.Compare(b.Count, a.Count), a.Workload.Compare(b.Workload), cmp.Compare(a.Reason, b.Reason))
	})
	return slicesx.Filter(list, func(u Unknown) bool { return u.Count > 0 })
}

// IsMostlyUnknown reports whether the outcomes of more than half of the requests are not known.
func (s Stats) IsMostlyUnknown() bool { return 2*s.Unknown > s.Requests }

// isNoticeable reports whether n requests are a noticeable part of a workload's. Each connection that is older
// than the recording can cost a request or two.
func (w *Workload) isNoticeable(n uint64) bool {
	const minRequests, oneIn = 10, 20
	return n >= max(minRequests, (w.Served.Requests+w.Calls.Requests)/oneIn)
}

// MayHideFault reports whether no fault is known to be going on, but a noticeable part of some workload's requests
// has a status that trivet should have read and has not.
func (r *Report) MayHideFault() bool {
	isNoticeable := func(u Unknown) bool {
		i := slices.IndexFunc(r.Workloads, func(w Workload) bool { return w.Endpoint == u.Workload })
		isMissed := u.Reason == StatusNotSeen || u.Reason == NotDecoded
		return isMissed && i >= 0 && r.Workloads[i].isNoticeable(u.Count)
	}
	return !r.Troubled() && slices.ContainsFunc(r.Unknown, isNoticeable)
}
