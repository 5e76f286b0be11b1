//go:build linux

package rowtest

import (
	"bytes"
	"cmp"
	"net/netip"
	"strings"
	"time"

	"trivet/rowset"
	"trivet/test/kit/blocktest"
)

// requestsSchema lists the columns of the module requests that summaries use.
const requestsSchema = "command:text namespace:text pod:text workload:text side:text protocol:text operation:text route:text " +
	"statement:text status:text outcome:text latency:duration peer_address:ip peer_port:uint " +
	"peer_namespace:text peer_workload:text peer_service:text weight:uint tls:bool container:text peer_host:text trace_id:text"

// A Request is a row of the module requests. Workloads and Services have the form
// "namespace/name". By default, it is a successful HTTP request that was served just now.
type Request struct {
	Time                                                   time.Time
	Workload, Pod, Container, Command                      string
	Client, TLS                                            bool
	Protocol, Operation, Route, Statement, Status, Outcome string
	Latency                                                time.Duration
	PeerWorkload, PeerService, PeerHost, TraceID           string
	// PeerAddress includes the port.
	PeerAddress string
	Weight      int
}

// StartRequests starts a module with the name and the columns of the module requests.
func (n *Node) StartRequests() *Module { return n.Start("requests", requestsSchema) }

// StartObservableRequests is like StartRequests, with columns that observers may read.
func (n *Node) StartObservableRequests() *Module {
	return n.StartObservable("requests", requestsSchema)
}

// StartWaiting adds the table requests_waiting. The Latency of its rows is how long they have waited.
func (n *Node) StartWaiting() *Module {
	return n.Start("requests_waiting", strings.Replace(requestsSchema, "latency:", "waited:", 1))
}

// AddRequests appends n copies of a row to a module from [Node.StartRequests] or [Node.StartWaiting].
func (m *Module) AddRequests(n int, r Request) {
	if n == 0 {
		return
	}
	side := "server"
	if r.Client {
		side = "client"
	}
	tls := 0
	if r.TLS {
		tls = 1
	}
	namespace, workload, _ := strings.Cut(r.Workload, "/")
	peerNamespace, peerWorkload, _ := strings.Cut(r.PeerWorkload, "/")
	serviceNamespace, service, _ := strings.Cut(r.PeerService, "/")
	peer := netip.MustParseAddrPort(cmp.Or(r.PeerAddress, "10.0.0.1:80"))
	row := blocktest.NewBlock(m.columns, cmp.Or(r.Time, time.Now()), r.Command, namespace, r.Pod, workload,
		side, cmp.Or(r.Protocol, "http"),
		r.Operation, r.Route, r.Statement, r.Status, cmp.Or(r.Outcome, "ok"), int(cmp.Or(r.Latency, time.Millisecond)),
		peer.Addr(), int(peer.Port()), cmp.Or(peerNamespace, serviceNamespace), peerWorkload, service,
		max(r.Weight, 1), tls, r.Container, r.PeerHost, r.TraceID)
	m.table.Append(rowset.Block{Columns: m.columns, Len: n, Data: bytes.Repeat(row.Data, n)})
}
