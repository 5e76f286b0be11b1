package requeststats

import (
	"cmp"
	"slices"
	"time"

	"trivet/client/rows"
)

// Module is the name of the module and of its table.
const Module = "requests"

// Other replaces the names of routes, addresses, pods or statuses that were combined.
const Other = "(other)"

// A Report summarizes the requests that began in a period. Its lists are sorted by their
// names, except for Causes. In JSON, durations are nanoseconds.
type Report struct {
	// Start and End bound the period on the nodes' clocks. It is shorter than the query's
	// if the module has not run for that long. It ends where the most advanced node has got to.
	Start time.Time `json:"start"`
	End   time.Time `json:"end"`

	Workloads []Workload `json:"workloads"`
	Pods      []Pod      `json:"pods"`
	Routes    []Route    `json:"routes"`
	// Edges form the service map. See [Report.Dependencies] and [Report.Callers].
	Edges []Edge `json:"edges"`
	// Buckets divide the query's period, oldest first. They are aligned to the clock, so the
	// last is incomplete and the period's first moments are in none.
	Buckets []Bucket `json:"buckets,omitempty"`
	// Causes is empty if nothing is wrong. Those that last come first, and among them those that harm the most requests.
	Causes []Cause `json:"causes"`
	// HidesTLS is set if workloads use TLS, and the nodes are not set to read the requests inside it.
	HidesTLS bool `json:"hidesTLS,omitempty"`
	// Warnings name each way in which the numbers are incomplete or estimated. Callers
	// must show them.
	Warnings []rows.Warning `json:"warnings"`
}

// Stats describes a set of requests.
type Stats struct {
	// Requests includes Errors and Unanswered, but not Waiting or Undecoded.
	Requests   uint64 `json:"requests"`
	Errors     uint64 `json:"errors"`
	Unanswered uint64 `json:"unanswered"`
	// Waiting counts the requests that are in progress, and have been for a second or more.
	Waiting uint64 `json:"waiting"`
	// Undecoded counts the rows of traffic that could not be read as requests.
	Undecoded uint64 `json:"undecoded"`
	// Rate is Requests per second.
	Rate float64 `json:"rate"`
	// Statuses divides Errors, and Reasons divides Undecoded, the most frequent first.
	Statuses []Count `json:"statuses,omitempty"`
	Reasons  []Count `json:"reasons,omitempty"`
	// The latencies cover only answered requests, and are zero if there are none.
	// Percentiles are within 2% of the exact value.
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

// An Endpoint is one end of a request. Exactly one of Workload, Service, Host,
// Address and Command is set.
type Endpoint struct {
	// Namespace is empty for a Host or an Address, for the cluster's DNS, and for a Command outside all pods.
	Namespace string `json:"namespace,omitempty"`
	Workload  string `json:"workload,omitempty"`
	// Service names a server whose workload is unknown.
	Service string `json:"service,omitempty"`
	// Host is the name by which clients address a server that is not known as a Service or workload.
	Host string `json:"host,omitempty"`
	// Address is that of a peer without a name that the reader may see. That of a server
	// includes the port.
	Address string `json:"address,omitempty"`
	// Command names processes outside all workloads.
	Command string `json:"command,omitempty"`
}

// Name returns the endpoint's name without its namespace.
func (e Endpoint) Name() string { return cmp.Or(e.Workload, e.Service, e.Host, e.Address, e.Command) }

// NameIn returns the name for a reader who looks at a namespace. It puts a process that is not a workload in
// brackets, as ps does.
func (e Endpoint) NameIn(namespace string) string {
	name := e.Name()
	if e.Command != "" {
		name = "[" + name + "]"
	}
	if e.Namespace != "" && e.Namespace != namespace {
		return e.Namespace + "/" + name
	}
	return name
}

func (e Endpoint) compare(other Endpoint) int {
	return cmp.Or(cmp.Compare(e.Namespace, other.Namespace), cmp.Compare(e.Name(), other.Name()),
		cmp.Compare(e.Workload, other.Workload), cmp.Compare(e.Service, other.Service))
}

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

// A Route is one kind of request that a workload serves, or sends to one dependency.
type Route struct {
	Workload Endpoint `json:"workload"`
	// Dependency is zero if the workload serves the route.
	Dependency Endpoint `json:"dependency,omitzero"`
	Protocol   string   `json:"protocol"`
	Operation  string   `json:"operation,omitempty"`
	// Name is the path, gRPC method, DNS name or SQL statement, if there is one.
	Name string `json:"name,omitempty"`
	// TLS is set if all requests were read inside TLS.
	TLS bool `json:"tls,omitempty"`
	// Troubled is set if the requests suffer from one of the report's causes.
	Troubled bool `json:"troubled,omitempty"`
	Stats
}

// Catchable reports whether a catch or an intercept's filter can see the requests at their server.
func (r Route) Catchable() bool { return r.HTTP() && !r.TLS && r.Protocol != "fastcgi" }

// Served reports whether the workload is the server of the route.
func (r Route) Served() bool { return r.Dependency == Endpoint{} }

// HTTP reports whether the protocol is a version of HTTP, gRPC or FastCGI.
func (r Route) HTTP() bool { return isHTTP(r.Protocol) }

func isHTTP(protocol string) bool {
	return protocol == "http" || protocol == "http2" || protocol == "grpc" || protocol == "fastcgi"
}

func (r Route) isSQL() bool { return r.Protocol == "postgres" || r.Protocol == "mysql" }

// Title returns the operation and the name, as in "GET /orders/{id}" or "SELECT ?".
func (r Route) Title() string {
	sql := r.isSQL()
	switch {
	case sql && r.Name == "" && !slices.Contains([]string{"", "connect", "PING"}, r.Operation):
		return r.Operation + " (text not seen)" // it was prepared before the recording began
	case r.Name+r.Operation == "" && r.Protocol == "tls":
		return "requests inside TLS"
	case r.Name == "" && (r.Operation == "" || r.HTTP()):
		return "unnamed requests"
	case r.Name == "":
		return r.Operation
	case r.Operation == "", r.Protocol == "grpc", sql:
		return r.Name // it includes the operation
	}
	return r.Operation + " " + r.Name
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
	return slices.ContainsFunc(r.Causes, func(c Cause) bool {
		return c.Ended.IsZero() && len(filter(endpoints, c.Involves)) == len(endpoints)
	})
}

// Dependencies returns the edges from an endpoint.
func (r *Report) Dependencies(of Endpoint) []Edge {
	return filter(r.Edges, func(e Edge) bool { return e.From == of })
}

// Callers returns the edges to an endpoint.
func (r *Report) Callers(of Endpoint) []Edge {
	return filter(r.Edges, func(e Edge) bool { return e.To == of })
}

func filter[T any](all []T, keep func(T) bool) []T {
	var kept []T
	for _, v := range all {
		if keep(v) {
			kept = append(kept, v)
		}
	}
	return kept
}
