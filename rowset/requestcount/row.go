package requestcount

import (
	"cmp"
	"hash/fnv"
	"iter"
	"net/netip"
	"slices"
	"strings"
	"time"

	"trivet/internal/stringsx"
	"trivet/rowset"
)

const (
	// Module is the name of the module and of the table with its rows.
	Module = "requests"
	// FineTable has the counts of recent requests.
	FineTable = Module + "_counts"
	// FineStep is the interval of its cells.
	FineStep = 5 * time.Second
	// CoarseTable has the same requests in fewer cells.
	CoarseTable = Module + "_minutes"
	// CoarseStep is the interval of its cells.
	CoarseStep = time.Minute

	// Other replaces the names of routes, peers or statuses that were combined.
	Other = "(other)"

	// MaxName limits the bytes of any text but a route or a statement, which has maxStatement.
	MaxName, maxStatement = 256, 1024
)

// IsTable reports whether a table holds cells.
func IsTable(name string) bool { return name == FineTable || name == CoarseTable }

// A Key identifies a series. The fields are columns of the table requests. Text is valid UTF-8.
type Key struct {
	Namespace, Workload, Pod, Container string
	// Command is set only outside workloads.
	Command     string
	Served, TLS bool
	// Name is the route or the statement.
	Protocol, Operation, Name string
	Status, Outcome           string
	// Peer has no port for a caller, whose port differs with each connection.
	Peer                                               netip.AddrPort
	PeerNamespace, PeerWorkload, PeerService, PeerHost string
}

// CallID returns the number by which examples refer to the calls of a series. Plain successes
// are told apart only by their peer. It does not depend on names that a reader may not see.
func (k *Key) CallID() uint32 {
	parts := []string{k.Peer.String(), k.PeerHost}
	isPlain := k.Outcome == "ok" || k.Outcome == "unknown"
	if !isPlain || k.Status == "NXDOMAIN" || strings.HasPrefix(k.Status, "4") {
		parts = append(parts, k.Operation, k.Name, k.Status, k.Outcome)
	}
	hash := fnv.New32a()
	hash.Write([]byte(strings.Join(parts, "\x00")))
	return hash.Sum32()
}

// The positions of the columns in schema.
const (
	colTime = iota
	colWeight
	colCells
	colNamespace // the first of a key
	colWorkload
	colPod
	colContainer
	colCommand
	colSide
	colTLS
	colProtocol
	colOperation
	colRoute
	colStatus
	colOutcome
	colPeerAddress
	colPeerPort
	colPeerNamespace
	colPeerWorkload
	colPeerService
	colPeerHost
	colStatement // the last of a key, and the first that a table of cells lacks
	colLatency
	colQueued
	colWaited
	colPID
	colTrace
)

// schema has the columns of the tables of cells, and then the others that a Row can read.
var schema = rowset.Columns{
	{Name: rowset.ColumnTime, Type: rowset.Time},
	{Name: "weight", Type: rowset.Uint, Role: rowset.RoleCount},
	{Name: "cells", Type: rowset.Bytes},
	{Name: rowset.ColumnNamespace, Type: rowset.Text},
	{Name: rowset.ColumnWorkload, Type: rowset.Text},
	{Name: rowset.ColumnPod, Type: rowset.Text},
	{Name: rowset.ColumnContainer, Type: rowset.Text},
	{Name: "command", Type: rowset.Text},
	{Name: "side", Type: rowset.Text},
	{Name: "tls", Type: rowset.Bool},
	{Name: "protocol", Type: rowset.Text},
	{Name: "operation", Type: rowset.Text},
	{Name: "route", Type: rowset.Text},
	{Name: "status", Type: rowset.Text},
	{Name: "outcome", Type: rowset.Text},
	{Name: "peer_address", Type: rowset.IP},
	{Name: "peer_port", Type: rowset.Uint},
	{Name: rowset.ColumnPeerNamespace, Type: rowset.Text},
	{Name: rowset.ColumnPeerWorkload, Type: rowset.Text},
	{Name: rowset.ColumnPeerService, Type: rowset.Text},
	{Name: "peer_host", Type: rowset.Text},
	{Name: "statement"},
	{Name: "latency"},
	{Name: "queued"},
	{Name: "waited"},
	{Name: "pid"},
	{Name: "trace_id"},
}

// Columns returns the columns of [FineTable] and [CoarseTable].
func Columns(observable bool) rowset.Columns {
	columns := slices.Clone(schema[:colStatement])
	for i := range columns {
		columns[i].Observable = observable
	}
	return columns
}

// ColumnNames returns the columns that a [Row] reads, if its table has them.
func ColumnNames() []string { return schema.Names() }

// A Row is a row of any table of the module that describes requests. A missing column is NULL.
type Row struct {
	values    []rowset.Value
	positions [colTrace + 1]int
}

// Rows yields the rows of a valid block in a reused value.
func Rows(b rowset.Block) iter.Seq[*Row] {
	return func(yield func(*Row) bool) {
		var r Row
		for i, c := range schema {
			r.positions[i] = b.Columns.Index(c.Name)
		}
		for r.values = range b.Select(r.positions[:]...) {
			if !yield(&r) {
				return
			}
		}
	}
}

var null rowset.Value

func (r *Row) value(column int) *rowset.Value {
	if position := r.positions[column]; position >= 0 {
		return &r.values[position]
	}
	return &null
}

func (r *Row) text(column int) string {
	return stringsx.Truncate(string(r.value(column).Bytes), MaxName)
}

func (r *Row) isServed() bool { return string(r.value(colSide).Bytes) == "server" }

// Start returns when the request began.
func (r *Row) Start() time.Time {
	return time.Unix(0, int64(r.value(colTime).Number-r.value(colWaited).Number))
}

// Latency returns how long the request took or, in the table requests_waiting, has waited.
func (r *Row) Latency() time.Duration {
	return time.Duration(r.value(colLatency).Number + r.value(colWaited).Number)
}

// Weight returns the number of requests that the row stands for.
func (r *Row) Weight() uint64 { return max(r.value(colWeight).Number, 1) }

// TraceID returns the request's trace ID, or "".
func (r *Row) TraceID() string { return r.text(colTrace) }

// Key returns the row's series. In the table requests_waiting, the outcome is "waiting".
func (r *Row) Key() Key {
	k := Key{
		Namespace: r.text(colNamespace), Workload: r.text(colWorkload), Pod: r.text(colPod), Container: r.text(colContainer),
		Served: r.isServed(), TLS: r.value(colTLS).Number != 0,
		Protocol: r.text(colProtocol), Operation: r.text(colOperation), Status: r.text(colStatus), Outcome: r.text(colOutcome),
		Name:          stringsx.Truncate(cmp.Or(string(r.value(colRoute).Bytes), string(r.value(colStatement).Bytes)), maxStatement),
		PeerNamespace: r.text(colPeerNamespace), PeerWorkload: r.text(colPeerWorkload),
		PeerService: r.text(colPeerService), PeerHost: r.text(colPeerHost),
	}
	if k.Workload == "" {
		k.Command = cmp.Or(r.text(colCommand), Other)
	}
	if r.value(colWaited).Valid {
		k.Outcome = "waiting"
	}
	address, _ := netip.AddrFromSlice(r.value(colPeerAddress).Bytes)
	k.Peer = netip.AddrPortFrom(address.Unmap(), uint16(r.peerPort()))
	return k
}

func (r *Row) peerPort() uint64 {
	if r.isServed() {
		return 0
	}
	return r.value(colPeerPort).Number
}

// appendIdentity appends bytes that differ for rows with different keys. It is far cheaper than Key.
func (r *Row) appendIdentity(id []byte) []byte {
	for column := colNamespace; column <= colStatement; column++ {
		v := r.value(column).Bytes
		id = append(append(id, byte(len(v)), byte(len(v)>>8)), v...)
	}
	port := r.peerPort()
	return append(id, byte(port), byte(port>>8), byte(r.value(colTLS).Number))
}

// appendRow appends a row with the [Columns] for one or more cells of a series.
func appendRow(data []byte, k *Key, cells []*Cell) []byte {
	var encoded []byte
	var weight uint64
	for _, c := range cells {
		encoded, weight = c.appendTo(encoded), weight+c.Requests
	}
	// An empty text or address is NULL, as in the table requests.
	put := func(texts ...string) {
		for _, text := range texts {
			data = rowset.AppendBytesOrNull(data, text)
		}
	}
	side := "client"
	if k.Served {
		side = "server"
	}
	data = rowset.AppendNumber(rowset.AppendNumber(data, uint64(cells[0].First.UnixNano())), weight)
	put(string(encoded), k.Namespace, k.Workload, k.Pod, k.Container, k.Command, side)
	data = rowset.AppendBool(data, k.TLS)
	put(k.Protocol, k.Operation, k.Name, k.Status, k.Outcome, string(k.Peer.Addr().AsSlice()))
	data = rowset.AppendNumber(data, uint64(k.Peer.Port()))
	put(k.PeerNamespace, k.PeerWorkload, k.PeerService, k.PeerHost)
	return data
}
