package diagnosis

import (
	"cmp"
	"slices"
	"strings"
	"time"

	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/rowset/requestcount"
)

// An Input holds all that is known. Its times are on the nodes' clocks.
type Input struct {
	// Namespace is left out of names.
	Namespace string
	// Trouble is reported if it lasted into the time from Start to End. The series reach back to First, for
	// comparison, and those of all nodes are complete up to Complete.
	First, Start, Complete, End time.Time
	Series                      []*Series
	// ProxyRefusals has the connections of a service mesh's sidecars that their own applications have refused.
	// Series has nothing of sidecars, because they repeat the requests of their applications.
	ProxyRefusals []*Series
	// ProxyServed has the requests that sidecars have served. Their routes have no names.
	ProxyServed []*Series
	// ProxyCalls has the calls by which a mesh's sidecars, or the proxies of its nodes, pass requests to a workload.
	ProxyCalls []*Series
	// LacksRows is set if the series are known to be incomplete, as when a node has not answered or has been removed.
	LacksRows bool
	// Backlogs has the latest backlog of each workload.
	Backlogs   map[Endpoint]Backlog
	Containers []*Container
	// Workloads has the details of pods, and Orphans the Services that select none.
	Workloads map[Endpoint]*operatorv1.Workload
	Orphans   map[Endpoint]*operatorv1.Service
}

// A Series holds the requests of one route and pod that have the same outcome.
type Series struct {
	// Key has the names that the node has recorded. Route and Caller are derived from them.
	*requestcount.Series
	Route Route
	// Caller is zero unless the route is served.
	Caller Endpoint
	// Sidecar is set if the calls go to their dependency through a database proxy in their own pod.
	Sidecar *Sidecar
	// IsRepeat is set if another container has recorded the same requests where they enter or leave the pod.
	IsRepeat bool
}

// A Sidecar is a container that passes on the calls of its pod.
type Sidecar struct {
	Container string
	// Calls has what it has sent to the dependency.
	Calls []*Series
}

// An Endpoint is one end of a request. Exactly one of Workload, Service, Host,
// Address, Command and Node is set.
type Endpoint struct {
	// Namespace is empty for a Host or an Address, for the cluster's DNS, and for a Command outside all pods.
	Namespace string `json:"namespace,omitempty"`
	Workload  string `json:"workload,omitempty"`
	// Service is set if the workload behind it is not known.
	Service string `json:"service,omitempty"`
	// Host is the name by which clients address a server that is not known as a Service or workload.
	Host string `json:"host,omitempty"`
	// Address identifies a peer that has no name that the reader may see. A server's address
	// includes the port.
	Address string `json:"address,omitempty"`
	// Command names processes outside all workloads.
	Command string `json:"command,omitempty"`
	// Node is set only in a cause, if the machine is at fault and none of its workloads.
	Node string `json:"node,omitempty"`
}

// ClusterDNS stands for the resolver of a Kubernetes cluster, whose Service most readers may not see.
var ClusterDNS = Endpoint{Service: "cluster DNS"}

// Name returns the endpoint's name without its namespace.
func (e Endpoint) Name() string {
	return cmp.Or(e.Workload, e.Service, e.Host, e.Address, e.Command, e.Node)
}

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

// Compare orders endpoints by namespace and name.
func (e Endpoint) Compare(other Endpoint) int {
	return cmp.Or(cmp.Compare(e.Namespace, other.Namespace), cmp.Compare(e.Name(), other.Name()),
		cmp.Compare(e.Workload, other.Workload), cmp.Compare(e.Service, other.Service))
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
	// TLS is set if the requests were read inside TLS.
	TLS bool `json:"tls,omitempty"`
}

// Compare orders routes by their ends and names.
func (r Route) Compare(other Route) int {
	return cmp.Or(r.Workload.Compare(other.Workload), r.Dependency.Compare(other.Dependency), cmp.Compare(r.Name, other.Name),
		cmp.Compare(r.Operation, other.Operation), cmp.Compare(r.Protocol, other.Protocol), compareBools(r.TLS, other.TLS))
}

// Catchable reports whether a catch or an intercept's filter can see the requests at their server.
func (r Route) Catchable() bool { return r.HTTP() && !r.TLS && r.Protocol != "fastcgi" }

// Served reports whether the workload is the server of the route.
func (r Route) Served() bool { return r.Dependency == Endpoint{} }

// HTTP reports whether the protocol is a version of HTTP, gRPC or FastCGI.
func (r Route) HTTP() bool {
	return r.Protocol == "http" || r.Protocol == "http2" || r.Protocol == "grpc" || r.Protocol == "fastcgi"
}

// Opaque reports whether only the times of the requests are known, and not their names or statuses.
func (r Route) Opaque() bool {
	return r.Operation == "" && (r.Protocol == "tls" || r.Protocol == "unknown")
}

func (r Route) isSQL() bool { return r.Protocol == "postgres" || r.Protocol == "mysql" }

// isSetup reports whether the route opens connections. Those are recorded only if they fail or are slow.
func (r Route) isSetup() bool { return r.Operation == "connect" || r.Operation == "handshake" }

// isLogin reports whether the route opens sessions with a database.
func (r Route) isLogin() bool { return r.isSetup() && r.isSQL() }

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

// An Outcome says how a request has ended.
type Outcome uint8

// Outcomes.
const (
	// Unknown is an answer whose status or end was not read. It tells a latency, but is no evidence against a failure.
	Unknown Outcome = iota
	Succeeded
	// Rejected is an answer that blames the caller, such as 404. Healthy applications get many.
	Rejected
	Failed
	Unanswered
	// Waiting has not ended. Its latency is its age.
	Waiting
	// Undecoded stands for traffic that could not be read as requests.
	Undecoded
)

// callerCodes are the gRPC codes that google.rpc.Code maps to HTTP's 4xx, apart from
// RESOURCE_EXHAUSTED, which servers send when they are overloaded.
var callerCodes = []string{
	"CANCELLED", "INVALID_ARGUMENT", "NOT_FOUND", "ALREADY_EXISTS", "PERMISSION_DENIED",
	"FAILED_PRECONDITION", "ABORTED", "OUT_OF_RANGE", "UNAUTHENTICATED",
}

// Classify returns the outcome of a series' requests.
func Classify(k *requestcount.Key) Outcome {
	route := Route{Protocol: k.Protocol, Operation: k.Operation}
	isCallerStatus := route.HTTP() && (strings.HasPrefix(k.Status, "4") || slices.Contains(callerCodes, k.Status))
	switch {
	case k.Outcome == "undecoded":
		return Undecoded
	case k.Outcome == "waiting":
		return Waiting
	case k.Outcome == "unanswered", k.Status == "ECANCELED", k.Status == "ETIMEDOUT": // a connect that was given up
		return Unanswered
	case isCallerStatus, k.Status == "NXDOMAIN":
		return Rejected
	case k.Outcome == "error":
		return Failed
	case k.Status == "" && k.Protocol != "http" && (route.HTTP() || route.Opaque()):
		return Unknown // stored rows of earlier releases have "ok" here
	case k.Outcome == "ok":
		return Succeeded
	}
	return Unknown
}

// A Container holds the rows of the table requests_pods for one container.
type Container struct {
	Workload        Endpoint
	Pod, Name, Node string
	// Usage is ordered by time.
	Usage []Usage
}

// A Backlog counts the connections that waited at a listener whose queue had not emptied for seconds.
type Backlog struct {
	Pod         string
	Connections uint64
	At          time.Time
	// Stopped is as in Usage.
	Stopped bool
}

// A Usage describes a container in a period.
type Usage struct {
	Start, End                   time.Time
	CPU, CPUWait                 time.Duration
	Periods, Throttled, OOMKills uint64
	// The remaining fields are the latest values, in millicores and bytes. A limit is zero if there is none.
	CPULimit, Memory, MemoryLimit uint64
	// Sockets is the number of open TCP connections of the whole pod, or zero if that is not known.
	Sockets uint64
	// Disk is the mount point of the container's worst file system, or empty if that is not known.
	Disk               string
	DiskFree, DiskSize uint64
	DiskReadOnly       bool
	// Stopped is set if a signal or the freezer keeps a process from running.
	Stopped bool
	// HasInput is set if connections or bytes waited in the container's own sockets, and LacksInput if none did. Neither is set
	// if that is not known.
	HasInput, LacksInput bool
}

// Add extends u by the period that follows it.
func (u *Usage) Add(next Usage) {
	next.Start = cmp.Or(u.Start, next.Start)
	next.CPU += u.CPU
	next.CPUWait += u.CPUWait
	next.Periods += u.Periods
	next.Throttled += u.Throttled
	next.OOMKills += u.OOMKills
	*u = next
}
