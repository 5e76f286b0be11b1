package rowtest

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"trivet/client"
	"trivet/client/rows"
	"trivet/internal/auth/pki"
	"trivet/internal/module/modbundle"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
	"trivet/node/observe/counts"
	"trivet/node/observe/rowapi"
	"trivet/node/observe/sink"
	"trivet/node/observe/store"
	carrierv1 "trivet/proto/trivet/carrier/v1"
	modulev1 "trivet/proto/trivet/module/v1"
	operatorv1 "trivet/proto/trivet/operator/v1"
	profilev1 "trivet/proto/trivet/profile/v1"
	"trivet/rowset"
	"trivet/test/kit/blocktest"
	"trivet/test/kit/fakemanager"
	"trivet/tunnel/carrier"
)

// A Node is the Rows service of one node.
type Node struct {
	Store   *store.Store
	Counts  *counts.Sink
	Runs    rowapi.Runs
	Service *rowapi.Service
	// Addr accepts carriers directly, without a relay.
	Addr string
	// Stop ends the service. It also runs when the test ends.
	Stop func()
	// View is what all clients observe.
	View atomic.Pointer[carrierv1.View]
	// Record answers the requests for profiles. Set it before the first.
	Record rowapi.RecordFunc

	// Logged counts the lines that the service has logged at the default level.
	Logged lineCounter

	t      testing.TB
	router *sink.Router
	tables map[string]sink.Table
}

type lineCounter struct{ atomic.Int64 }

func (c *lineCounter) Write(line []byte) (int, error) {
	c.Add(1)
	return len(line), nil
}

// Listen registers a node, replacing any with the same name, and returns its relayed
// connections and its credentials.
func Listen(t testing.TB, m *fakemanager.Manager, name string) (net.Listener, *pki.Source) {
	t.Helper()
	dir := filepath.Join(t.TempDir(), name)
	m.Issue(pki.RoleNode, name, dir)
	certs, err := pki.OpenSource(dir)
	if err != nil {
		t.Fatal(err)
	}
	m.Change(func() {
		m.Nodes = slices.DeleteFunc(m.Nodes, func(n *operatorv1.Node) bool { return n.GetName() == name })
	})
	return m.AddNode(name, true), certs
}

// AddNode starts a node with an empty store and any further sinks.
func AddNode(t testing.TB, m *fakemanager.Manager, name string, sinks ...sink.Sink) *Node {
	t.Helper()
	logger := slog.New(slog.DiscardHandler)
	store, err := store.Open(t.TempDir(), store.Options{Logger: logger})
	if err != nil {
		t.Fatal(err)
	}
	counter := counts.New(store)
	router := sink.NewRouter(append([]sink.Sink{store, counter}, sinks...)...)
	n := &Node{Store: store, Counts: counter, t: t, router: router, tables: make(map[string]sink.Table)}
	ln, certs := Listen(t, m, name)
	n.Addr = ln.Addr().String()
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error, 1)
	record := func(ctx context.Context, req *profilev1.RecordRequest) (*profilev1.RecordResponse, error) {
		return n.Record(ctx, req)
	}
	n.Service = rowapi.New(rowapi.Config{
		Router: n.router, Store: store, Counts: counter, Runs: &n.Runs, HoldView: n.holdView, Record: record,
		Logger: slog.New(slog.NewTextHandler(&n.Logged, nil)),
	})
	go func() {
		ended <- n.Service.Serve(ctx, ln, certs)
	}()
	n.Stop = sync.OnceFunc(func() {
		cancel()
		served := <-ended
		if requests := n.tables["requests"]; requests != nil {
			requests.Close()
		}
		if err := errors.Join(served, store.Close()); err != nil {
			t.Error(err)
		}
	})
	t.Cleanup(n.Stop)
	return n
}

func (n *Node) holdView(context.Context, carrier.Peer, func(error)) (func() *carrierv1.View, func(), error) {
	return n.View.Load, func() {}, nil
}

// NewReader returns a reader with the operator role.
func NewReader(t testing.TB, m *fakemanager.Manager) *rows.Reader {
	t.Helper()
	pool, err := client.Dial(t.Context(), client.Context{Servers: m.Addresses(), Credentials: m.OperatorDir}, client.Options{})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { pool.Close() })
	return &rows.Reader{Pool: pool}
}

// A Module is a running module whose rows and counters come from the test.
type Module struct {
	deploy.Running
	table   sink.Table
	columns rowset.Columns

	mu             sync.Mutex // guards the following fields
	counters       instance.Counters
	warnings, past []string
}

// Start replaces the running version of a module. The schema, such as
// "pid:uint command:text", lists the columns after the time.
func (n *Node) Start(name, schema string) *Module {
	return n.start(name, blocktest.ParseColumns("time:time "+schema))
}

// StartObservable is like Start for a module whose columns are observable, except for the
// private ones. The schema must have the columns namespace and workload.
func (n *Node) StartObservable(name, schema string, private ...string) *Module {
	columns := blocktest.ParseColumns("time:time " + schema)
	for i, c := range columns {
		columns[i].Observable = !slices.Contains(private, c.Name)
	}
	return n.start(name, columns)
}

func (n *Node) start(name string, columns rowset.Columns) *Module {
	m := &Module{columns: columns}
	if old := n.tables[name]; old != nil {
		old.Close()
	}
	m.table = n.router.Open(sink.Schema{Module: name, Columns: m.columns})
	n.tables[name] = m.table
	start := n.Runs.Track(func(context.Context, *modbundle.Bundle, *modulev1.Scope) (deploy.Running, error) { return m, nil })
	bundle := &modbundle.Bundle{Manifest: &modbundle.Manifest{Name: name, Observable: columns[0].Observable}}
	if _, err := start(context.Background(), bundle, nil); err != nil {
		n.t.Fatal(err)
	}
	return m
}

// Add appends one row. See [blocktest.NewBlock].
func (m *Module) Add(values ...any) { m.table.Append(blocktest.NewBlock(m.columns, values...)) }

// Report sets the module's counters and warnings.
func (m *Module) Report(counters instance.Counters, warnings ...string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.counters, m.warnings = counters, warnings
}

// FallBehind makes the module's rows end at the given age, from now on.
func (m *Module) FallBehind(lag time.Duration) {
	now := instance.Counters{Watermark: 1}.Lag() // the age of the clock's origin
	m.Report(instance.Counters{Watermark: now - lag})
}

// Counters returns the reported counters.
func (m *Module) Counters() instance.Counters {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.counters
}

// ReportPast sets the warnings that concern no answer.
func (m *Module) ReportPast(warnings ...string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.past = warnings
}

// Warnings returns all reported warnings.
func (m *Module) Warnings() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return slices.Concat(m.warnings, m.past)
}

// Limitations returns the warnings from Report.
func (m *Module) Limitations() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	return m.warnings
}

// Done returns nil, because the module never stops.
func (*Module) Done() <-chan struct{} { return nil }
