package requeststats

import (
	"cmp"
	"iter"
	"net/netip"
	"strings"
	"time"

	"trivet/client/rows"
)

// Limits on text, in bytes.
const maxStatement, maxName = 1024, 256

// The positions of the names in columns.
const (
	colTime = iota
	colCommand
	colNamespace
	colPod
	colContainer
	colWorkload
	colSide
	colProtocol
	colOperation
	colRoute
	colStatement
	colStatus
	colOutcome
	colLatency
	colQueued
	colWaited
	colPeerAddress
	colPeerPort
	colPeerNamespace
	colPeerWorkload
	colPeerService
	colPeerHost
	colWeight
	colTLS
)

// columns lists those of the tables requests and requests_waiting.
var columns = []string{
	"time", "command", "namespace", "pod", "container", "workload", "side", "protocol", "operation", "route", "statement", "status", "outcome",
	"latency", "queued", "waited", "peer_address", "peer_port", "peer_namespace", "peer_workload", "peer_service", "peer_host", "weight", "tls",
}

var outcomes = map[string]outcome{"error": failed, "unanswered": unanswered, "undecoded": undecoded}

// clusterDNS stands for the resolver of a Kubernetes cluster, whose Service most readers may not see.
var clusterDNS, clusterDNSService = Endpoint{Service: "cluster DNS"}, Endpoint{Namespace: "kube-system", Service: "kube-dns"}

// A request is a decoded row.
type request struct {
	time                                                    time.Time
	self, peer                                              Endpoint
	address                                                 netip.AddrPort // of the peer
	served, tls                                             bool
	node, pod, container, protocol, operation, name, status string
	outcome                                                 outcome
	latency, queued                                         time.Duration
	weight                                                  uint64
}

// A record holds the values of some columns.
type record []rows.Value

// records yields the named columns of a block's rows in a reused value. A missing column is NULL.
func records(b rows.Block, names []string) iter.Seq[record] {
	return func(yield func(record) bool) {
		positions, values := make([]int, len(names)), make(record, len(names))
		for i, name := range names {
			positions[i] = b.Columns.Index(name)
		}
		for row := range b.Rows() {
			for i, position := range positions {
				if position >= 0 {
					values[i] = row[position]
				}
			}
			if !yield(values) {
				return
			}
		}
	}
}

// decodeRequest converts a record of columns.
func decodeRequest(v record, c catalog) request {
	r := request{
		time:   v.time(colTime),
		self:   Endpoint{Namespace: v.text(colNamespace), Workload: v.text(colWorkload)},
		served: string(v[colSide].Bytes) == "server", tls: v[colTLS].Number != 0,
		pod: v.text(colPod), container: v.text(colContainer), protocol: v.text(colProtocol), operation: v.text(colOperation),
		name:   cmp.Or(v.text(colRoute), truncate(v[colStatement].Bytes, maxStatement)),
		status: v.text(colStatus), outcome: outcomes[string(v[colOutcome].Bytes)],
		latency: v.duration(colLatency), queued: v.duration(colQueued), weight: max(v[colWeight].Number, 1),
	}
	if v[colWaited].Valid {
		r.outcome, r.latency = waiting, v.duration(colWaited)
		r.time = r.time.Add(-r.latency)
	}
	if r.self.Workload == "" {
		r.self.Command = cmp.Or(v.text(colCommand), Other)
	}
	address, _ := netip.AddrFromSlice(v[colPeerAddress].Bytes)
	r.address = netip.AddrPortFrom(address.Unmap(), uint16(v[colPeerPort].Number))
	if r.served {
		r.address = netip.AddrPortFrom(address.Unmap(), 0) // a caller's port differs with each connection
	}
	r.peer = r.decodePeer(v, c)
	return r
}

// decodePeer returns the other end by the most specific of its names. One without a name in the
// cluster has its address, and may also have a host, until [peerNames.complete] chooses.
func (r *request) decodePeer(v record, c catalog) Endpoint {
	service := Endpoint{Namespace: v.text(colPeerNamespace), Service: v.text(colPeerService)}
	workload := Endpoint{Namespace: service.Namespace, Workload: v.text(colPeerWorkload)}
	// Only that resolver is asked for names in the search domains of a pod.
	asksCluster := r.protocol == "dns" && !r.served && strings.Contains(r.name, ".svc.")
	switch {
	case service == clusterDNSService, asksCluster:
		return clusterDNS
	case workload.Workload != "":
		return workload
	case len(c.backends[service]) == 1:
		return c.backends[service][0]
	case service.Service != "":
		return service
	case !r.address.IsValid():
		return Endpoint{Address: "(unknown)"}
	case r.served:
		return Endpoint{Address: r.address.Addr().String()}
	}
	return Endpoint{Address: r.address.String(), Host: v.text(colPeerHost)}
}

func (v record) text(column int) string { return truncate(v[column].Bytes, maxName) }

func (v record) time(column int) time.Time { return time.Unix(0, int64(v[column].Number)) }

func (v record) duration(column int) time.Duration { return time.Duration(v[column].Number) }

// truncate returns about limit bytes of b as valid UTF-8.
func truncate(b []byte, limit int) string {
	if len(b) > limit {
		return strings.ToValidUTF8(string(b[:limit]), "") + "…"
	}
	return strings.ToValidUTF8(string(b), "\uFFFD")
}
