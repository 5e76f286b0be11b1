package requeststats

import (
	"slices"
	"time"

	"trivet/client/rows"
	"trivet/internal/slicesx"
	"trivet/local/diagnosis"
	"trivet/rowset/requestcount"
)

// Module is the name of the module and of its table.
const Module = requestcount.Module

// A Report summarizes the requests that began in a period. Its lists are sorted by their
// names, except for Causes. In JSON, durations are nanoseconds.
type Report struct {
	// Start and End bound the period on the nodes' clocks. It begins with one of the nodes' intervals, or
	// when the module did. It ends where the most advanced node has got to.
	Start time.Time `json:"start"`
	End   time.Time `json:"end"`
	// SinceTrouble is set if the period is that of the first cause. Causes and Buckets still cover the query's.
	SinceTrouble bool `json:"sinceTrouble,omitempty"`

	Workloads []Workload `json:"workloads"`
	Pods      []Pod      `json:"pods"`
	Routes    []Route    `json:"routes"`
	// Edges form the service map. See [Report.Dependencies] and [Report.Callers].
	Edges []Edge `json:"edges"`
	// Buckets divide the query's period, oldest first. They are aligned to the clock, so the
	// last is incomplete and the period's first moments are in none.
	Buckets []Bucket `json:"buckets,omitempty"`
	// Causes is empty if no fault was found. The most urgent comes first.
	Causes []diagnosis.Cause `json:"causes"`
	// Observations has the bad requests that belong to no cause.
	Observations []diagnosis.Observation `json:"observations,omitempty"`
	// Unknown has the requests whose outcome is not known, and LacksRows is set if others were not counted at all.
	// All is well only if these and the two lists above are empty.
	Unknown   []Unknown `json:"unknown,omitempty"`
	LacksRows bool      `json:"lacksRows,omitempty"`
	// HidesTLS is set if workloads use TLS, and the nodes are not set to read the requests inside it.
	HidesTLS bool `json:"hidesTLS,omitempty"`
	// Warnings name each way in which the numbers are incomplete or estimated. Callers
	// must show them.
	Warnings []rows.Warning `json:"warnings"`
}

// Stats describes a set of requests.
type Stats struct {
	// Requests includes Errors, Unanswered and Unknown, but not Waiting or Undecoded.
	Requests   uint64 `json:"requests"`
	Errors     uint64 `json:"errors"`
	Unanswered uint64 `json:"unanswered"`
	// Unknown counts the answers whose status or end was not read.
	Unknown uint64 `json:"unknown"`
	// Waiting counts the requests that are in progress, and have been for a second or more.
	Waiting uint64 `json:"waiting"`
	// Undecoded counts the rows of traffic that could not be read as requests.
	Undecoded uint64 `json:"undecoded"`
	// Rate is Requests per second.
	Rate float64 `json:"rate"`
	// Statuses divides Errors, and Reasons divides Undecoded, the most frequent first.
	Statuses []Count `json:"statuses,omitempty"`
	Reasons  []Count `json:"reasons,omitempty"`
	// The latencies cover only answered requests, and are zero if there are none. They leave
	// out the routes that wait for work, unless there are no others.
	// Percentiles are within 5% of the exact value.
	P50 time.Duration `json:"p50"`
	P90 time.Duration `json:"p90"`
	P99 time.Duration `json:"p99"`
	Max time.Duration `json:"max"`
}

// A Count is the number of requests with one status, which is in words where its protocol has only a code.
type Count struct {
	Status string `json:"status"`
	Count  uint64 `json:"count"`
}

// An Endpoint is one end of a request.
type Endpoint = diagnosis.Endpoint

// Traffic holds both sides of a process's requests.
type Traffic struct {
	// Served describes the requests that were received, and Calls those that were sent, without DNS queries.
	Served Stats `json:"served"`
	Calls  Stats `json:"calls"`
}

// A Workload has served or sent requests.
type Workload struct {
	Endpoint
	Traffic
}

// A Pod is one pod of a workload.
type Pod struct {
	Workload Endpoint `json:"workload"`
	Name     string   `json:"name"`
	Traffic
}

// A Bucket holds the traffic of all the report's workloads in a part of the period.
type Bucket struct {
	Start time.Time `json:"start"`
	// Duration is the part of the bucket that lies in the report's period, to which the
	// rates refer. It is zero before the module ran, and where a node is behind.
	Duration time.Duration `json:"duration"`
	Traffic
}

// A Route holds the requests of one kind.
type Route struct {
	diagnosis.Route
	// Troubled is set if the requests suffer from a cause that has not ended.
	Troubled bool `json:"troubled,omitempty"`
	Stats
}

// An Edge holds the requests from one endpoint to another. Each counts once: the numbers
// are the client's, unless the server has seen clearly more. Processes outside workloads
// appear only by address.
type Edge struct {
	From Endpoint `json:"from"`
	To   Endpoint `json:"to"`
	// Protocols is sorted.
	Protocols []string `json:"protocols"`
	Stats
}

// Troubled reports whether a cause that has not ended involves all the endpoints.
func (r *Report) Troubled(endpoints ...Endpoint) bool {
	return slices.ContainsFunc(r.Causes, func(c diagnosis.Cause) bool {
		return c.Ended.IsZero() && len(slicesx.Filter(endpoints, c.Involves)) == len(endpoints)
	})
}

// Culprit reports whether a cause that has not ended is known to begin at an endpoint.
func (r *Report) Culprit(e Endpoint) bool {
	return slices.ContainsFunc(r.Causes, func(c diagnosis.Cause) bool { return c.Ended.IsZero() && c.Workload == e && c.Unknown == "" })
}

// Dependencies returns the edges from an endpoint.
func (r *Report) Dependencies(of Endpoint) []Edge {
	return slicesx.Filter(r.Edges, func(e Edge) bool { return e.From == of })
}

// Callers returns the edges to an endpoint.
func (r *Report) Callers(of Endpoint) []Edge {
	return slicesx.Filter(r.Edges, func(e Edge) bool { return e.To == of })
}
