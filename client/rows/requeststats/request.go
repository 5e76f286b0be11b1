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
	colWorkload
	colSide
	colProtocol
	colOperation
	colRoute
	colStatement
	colStatus
	colOutcome
	colLatency
	colPeerAddress
	colPeerPort
	colPeerNamespace
	colPeerWorkload
	colPeerService
	colWeight
	colTLS
)

var columns = [...]string{
	"time", "command", "namespace", "pod", "workload", "side", "protocol", "operation", "route", "statement", "status", "outcome",
	"latency", "peer_address", "peer_port", "peer_namespace", "peer_workload", "peer_service", "weight", "tls",
}

// A request is a decoded row.
type request struct {
	time                                            time.Time
	self, peer                                      Endpoint
	address                                         netip.AddrPort // of the peer
	node                                            string
	served, tls                                     bool
	pod, protocol, operation, name, status, outcome string
	latency                                         time.Duration
	weight                                          uint64
}

// A record holds the values of columns.
type record [len(columns)]rows.Value

// requests yields the rows of a block in a reused value. A missing column is NULL.
func requests(b rows.Block) iter.Seq[*request] {
	return func(yield func(*request) bool) {
		var positions [len(columns)]int
		for i, name := range columns {
			positions[i] = b.Columns.Index(name)
		}
		var values record
		var r request
		for row := range b.Rows() {
			for i, position := range positions {
				if position >= 0 {
					values[i] = row[position]
				}
			}
			r = values.decode()
			if !yield(&r) {
				return
			}
		}
	}
}

func (v *record) decode() request {
	r := request{
		time:   time.Unix(0, int64(v[colTime].Number)),
		self:   Endpoint{Namespace: v.text(colNamespace), Workload: v.text(colWorkload)},
		served: string(v[colSide].Bytes) == "server", tls: v[colTLS].Number != 0,
		pod: v.text(colPod), protocol: v.text(colProtocol), operation: v.text(colOperation),
		name:   cmp.Or(v.text(colRoute), truncate(v[colStatement].Bytes, maxStatement)),
		status: v.text(colStatus), outcome: v.text(colOutcome),
		latency: time.Duration(v[colLatency].Number), weight: max(v[colWeight].Number, 1),
	}
	if r.self.Workload == "" {
		r.self.Command = cmp.Or(v.text(colCommand), Other)
	}
	address, _ := netip.AddrFromSlice(v[colPeerAddress].Bytes)
	r.address = netip.AddrPortFrom(address.Unmap(), uint16(v[colPeerPort].Number))
	if r.served {
		r.address = netip.AddrPortFrom(address.Unmap(), 0) // a caller's port differs with each connection
	}
	r.peer = v.peer(r.address, r.served)
	return r
}

// peer returns the other end by the most specific of its names.
func (v *record) peer(address netip.AddrPort, served bool) Endpoint {
	if name := v.text(colPeerWorkload); name != "" {
		return Endpoint{Namespace: v.text(colPeerNamespace), Workload: name}
	}
	if name := v.text(colPeerService); name != "" {
		return Endpoint{Namespace: v.text(colPeerNamespace), Service: name}
	}
	switch {
	case !address.IsValid():
		return Endpoint{Address: "(unknown)"}
	case served:
		return Endpoint{Address: address.Addr().String()}
	}
	return Endpoint{Address: address.String()}
}

func (v *record) text(column int) string { return truncate(v[column].Bytes, maxName) }

// truncate returns about limit bytes of b as valid UTF-8.
func truncate(b []byte, limit int) string {
	if len(b) > limit {
		return strings.ToValidUTF8(string(b[:limit]), "") + "…"
	}
	return strings.ToValidUTF8(string(b), "\uFFFD")
}
