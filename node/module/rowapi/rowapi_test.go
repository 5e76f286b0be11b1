package rowapi

import (
	"context"
	"encoding/binary"
	"errors"
	"io"
	"log/slog"
	"net"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/errs"
	"trivet/internal/modbundle"
	"trivet/internal/pki"
	"trivet/internal/rowvalue"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
	"trivet/node/module/row"
	"trivet/node/module/sink"
	"trivet/node/module/sink/sqlite"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
	"trivet/test/wait"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
	"trivet/tunnel/streamrpc"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

const module = "counter"

// fixture runs a Service with fake modules.
type fixture struct {
	t       *testing.T
	ca      *pki.CA
	address string
	rows    *sink.Router
	runs    Runs
}

func newFixture(t *testing.T, options ...func(*Service)) *fixture {
	t.Helper()
	f := &fixture{t: t}
	var err error
	if f.ca, err = pki.InitCA(t.TempDir(), "test", time.Now()); err != nil {
		t.Fatal(err)
	}
	store, err := sqlite.Open(filepath.Join(t.TempDir(), "rows.db"), sqlite.Options{Logger: slog.New(slog.DiscardHandler)})
	if err != nil {
		t.Fatal(err)
	}
	f.rows = sink.NewRouter(map[string]sink.Sink{sqlite.Name: store}, slog.New(slog.DiscardHandler))
	ln, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	f.address = ln.Addr().String()
	ctx, cancel := context.WithCancel(context.Background())
	done := make(chan error, 1)
	certs := f.identity(pki.RoleNode, "node-1")
	service := New(Config{Router: f.rows, Store: store, Runs: &f.runs, Logger: slog.New(slog.DiscardHandler)})
	for _, option := range options {
		option(service)
	}
	go func() { done <- service.Serve(ctx, ln, certs) }()
	t.Cleanup(func() {
		cancel()
		f.rows.Close()
		if err := errors.Join(<-done, store.Close()); err != nil {
			t.Error(err)
		}
	})
	return f
}

func (f *fixture) identity(role pki.Role, name string) *pki.Source {
	f.t.Helper()
	dir := filepath.Join(f.t.TempDir(), "bundle")
	b, err := f.ca.Issue(pki.Template{ID: pki.ID{Cluster: "test", Role: role, Name: name}, TTL: time.Hour}, time.Now())
	if err == nil {
		err = b.Write(dir)
	}
	if err != nil {
		f.t.Fatal(err)
	}
	s, err := pki.OpenSource(dir)
	if err != nil {
		f.t.Fatal(err)
	}
	return s
}

// client returns a client authenticated with the given role.
func (f *fixture) client(role pki.Role) rowsvc.RowsClient {
	f.t.Helper()
	conn, err := streamrpc.NewClient("node-1", carrier.ClientConfig{
		Config: carrier.Config{
			TLS:    pki.ClientConfig(f.identity(role, "alice"), pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleNode}}),
			Budget: &flow.Budget{Bytes: 1 << 20}, Logger: slog.New(slog.DiscardHandler),
		},
		Dial: func(ctx context.Context, _ int) (net.Conn, string, error) {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", f.address)
			return conn, "direct", err
		},
	})
	if err != nil {
		f.t.Fatal(err)
	}
	f.t.Cleanup(func() { conn.Close() })
	return rowsvc.NewRowsClient(conn)
}

// fakeModule implements deploy.Running with settable counters.
type fakeModule struct {
	done chan struct{}
	err  error

	mu       sync.Mutex
	counters instance.Counters // guarded by mu
}

func (mod *fakeModule) Done() <-chan struct{} { return mod.done }
func (mod *fakeModule) Err() error            { return mod.err }
func (mod *fakeModule) Stop() error           { close(mod.done); return nil }

func (mod *fakeModule) Counters() instance.Counters {
	mod.mu.Lock()
	defer mod.mu.Unlock()
	return mod.counters
}

func (mod *fakeModule) setCounters(counters instance.Counters) {
	mod.mu.Lock()
	defer mod.mu.Unlock()
	mod.counters = counters
}

// start starts a version of the module, or records a failed start if fail is set.
func (f *fixture) start(fail error, columns ...modbundle.Column) (*fakeModule, *sink.Table) {
	f.t.Helper()
	b := &modbundle.Bundle{Manifest: &modbundle.Manifest{Name: module, Columns: columns}}
	var mod *fakeModule
	var table *sink.Table
	_, err := f.runs.Track(func(_ context.Context, b *modbundle.Bundle) (deploy.Running, error) {
		if fail != nil {
			return nil, fail
		}
		mod, table = &fakeModule{done: make(chan struct{})}, f.rows.Table(sink.NewSchema(b.Manifest, nil))
		return mod, nil
	})(f.t.Context(), b)
	if !errors.Is(err, fail) {
		f.t.Fatal(err)
	}
	return mod, table
}

var number, other = modbundle.Column{Name: "n", Type: "u64"}, modbundle.Column{Name: "other", Type: "u64"}

func numbers(from, to uint64) (rows []byte) {
	for n := from; n <= to; n++ {
		rows = binary.NativeEndian.AppendUint64(rows, n)
	}
	return rows
}

// watchStream is the client side of a Watch call.
type watchStream struct {
	t      *testing.T
	stream grpc.ServerStreamingClient[rowv1.WatchResponse]
}

func (f *fixture) watch(req *rowv1.WatchRequest) *watchStream {
	f.t.Helper()
	ctx, cancel := context.WithCancel(f.t.Context())
	f.t.Cleanup(cancel)
	req.Module = module
	stream, err := f.client(pki.RoleOperator).Watch(ctx, req)
	if err != nil {
		f.t.Fatal(err)
	}
	return &watchStream{f.t, stream}
}

// next returns the next response that satisfies match.
func (s *watchStream) next(match func(*rowv1.WatchResponse) bool) *rowv1.WatchResponse {
	s.t.Helper()
	for {
		m, err := s.stream.Recv()
		if err != nil {
			s.t.Fatal(err)
		}
		if match(m) {
			return m
		}
	}
}

func hasRows(m *rowv1.WatchResponse) bool { return len(m.GetRows()) > 0 }

func values(rows []*rowv1.Row) (out [][]any) {
	for _, r := range rows {
		var row []any
		for _, v := range r.GetValues() {
			row = append(row, rowvalue.Decode(v))
		}
		out = append(out, row)
	}
	return out
}

// TestWatchAcrossLifecycle watches a module from before its first start, through a
// failure and an upgrade.
func TestWatchAcrossLifecycle(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	s := f.watch(&rowv1.WatchRequest{Conditions: []string{"n>2"}})
	state := func(running bool, failure string) {
		t.Helper()
		s.next(func(m *rowv1.WatchResponse) bool {
			got := m.GetState()
			return got != nil && got.GetRunning() == running && strings.Contains(got.GetError(), failure)
		})
	}
	state(false, "")
	f.start(errors.New("verifier rejected the program"), number)
	state(false, "rejected")
	mod, table := f.start(nil, number)
	state(true, "")
	table.Append(numbers(1, 4))
	if diff := cmp.Diff([][]any{{uint64(3)}, {uint64(4)}}, values(s.next(hasRows).GetRows())); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	mod.setCounters(instance.Counters{Produced: 10, Processed: 4, Dropped: 5, Failed: 1, Rows: 4})
	if m := s.next(func(m *rowv1.WatchResponse) bool { return m.GetEventsDropped() > 0 }); m.GetEventsDropped() != 5 || m.GetEventsFailed() != 1 {
		t.Errorf("response = %v, want 5 dropped events and 1 failed", m)
	}
	_ = mod.Stop()
	newer, table := f.start(nil, other, number)
	newer.setCounters(instance.Counters{Produced: 1, Dropped: 1})
	table.Append(numbers(7, 8))
	m := s.next(func(m *rowv1.WatchResponse) bool { return len(m.GetColumns()) > 0 })
	if len(m.GetColumns()) != 2 || m.GetColumns()[0].GetName() != "other" || m.GetColumns()[1].GetType() != "u64" {
		t.Errorf("columns after upgrade = %v, want other and n", m.GetColumns())
	}
	if !hasRows(m) {
		m = s.next(hasRows)
	}
	if diff := cmp.Diff([][]any{{uint64(7), uint64(8)}}, values(m.GetRows())); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	st, err := f.client(pki.RoleDebug).Status(t.Context(), &rowv1.StatusRequest{Module: module})
	if err != nil || !st.GetState().GetRunning() || st.GetEventsProduced() != 11 || st.GetEventsDropped() != 6 || st.GetEventsFailed() != 1 || st.GetEventsProcessed() != 4 {
		t.Errorf("Status() = %v, %v; want the totals of both versions", st, err)
	}
}

func TestWatchCountsMissedRows(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	_, table := f.start(nil, modbundle.Column{Name: "large", Type: "bytes[4096]"})
	s := f.watch(new(rowv1.WatchRequest))
	s.next(func(*rowv1.WatchResponse) bool { return true })
	const each = 100
	var all, got, missed uint64
	for range 50 { // the client is not reading yet
		table.Append(make([]byte, each<<12))
		all += each
	}
	for got+missed < all {
		m := s.next(func(*rowv1.WatchResponse) bool { return true })
		got, missed = got+uint64(len(m.GetRows())), missed+m.GetMissed()
	}
	if got+missed != all || missed == 0 || got == 0 {
		t.Errorf("received %d rows and missed %d, want both non-zero and %d in total", got, missed, all)
	}
}

func TestWatchRejectsInvalidRequests(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	f.start(nil, number)
	for _, req := range []*rowv1.WatchRequest{
		{Conditions: []string{"n"}},
		{Conditions: []string{"none=1"}},
		{Conditions: []string{"n=many"}},
		{Columns: []string{"none"}},
		{Columns: slices.Repeat([]string{"n"}, maxWatchColumns+1)},
		{Conditions: []string{"n~" + strings.Repeat("x", maxWatchRequestBytes)}},
	} {
		if _, err := f.watch(req).stream.Recv(); errs.Reason(err) != row.ReasonCondition {
			t.Errorf("%v: %v", req, err)
		}
	}
}

// query returns all result rows and the last response.
func (f *fixture) query(req *rowv1.QueryRequest) (rows [][]any, last *rowv1.QueryResponse, err error) {
	f.t.Helper()
	stream, err := f.client(pki.RoleOperator).Query(f.t.Context(), req)
	for err == nil {
		var m *rowv1.QueryResponse
		if m, err = stream.Recv(); err == nil {
			rows, last = append(rows, values(m.GetRows())...), m
		}
	}
	if errors.Is(err, io.EOF) {
		err = nil
	}
	return rows, last, err
}

func TestQueries(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	_, table := f.start(nil, number)
	table.Append(numbers(1, 20_000))
	f.awaitWritten(20_000)
	rows, last, err := f.query(&rowv1.QueryRequest{Sql: "SELECT n, 'x' || n AS x, NULL FROM counter ORDER BY n"})
	if err != nil || len(rows) != 20_000 || last.GetTruncated() || len(last.GetGaps()) != 0 {
		t.Fatalf("got %d rows, last response %v, error %v; want 20000 rows", len(rows), last, err)
	}
	if diff := cmp.Diff([]any{int64(20_000), "x20000", nil}, rows[19_999]); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
	if rows, last, err = f.query(&rowv1.QueryRequest{Sql: "SELECT n FROM counter", MaxRows: 3}); err != nil || len(rows) != 3 || !last.GetTruncated() {
		t.Errorf("got %d rows, last response %v, error %v; want 3 rows, truncated", len(rows), last, err)
	}
	if rows, last, err = f.query(&rowv1.QueryRequest{Sql: "SELECT n FROM counter WHERE n < 4", MaxRows: 3}); err != nil || len(rows) != 3 || last.GetTruncated() {
		t.Errorf("got %d rows, last response %v, error %v; want 3 rows, complete", len(rows), last, err)
	}
	table.Append(make([]byte, 16<<20)) // larger than the queue
	if _, last, err = f.query(&rowv1.QueryRequest{Sql: "SELECT count(*) FROM counter"}); err != nil || len(last.GetGaps()) != 1 || last.GetGaps()[0].GetRows() != 2<<20 {
		t.Errorf("last response = %v, %v; want one gap", last, err)
	}
	if _, _, err = f.query(&rowv1.QueryRequest{Sql: "DROP TABLE counter"}); errs.Reason(err) != sqlite.ReasonQuery {
		t.Errorf("DROP TABLE: error = %v, want BAD_QUERY", err)
	}
}

func TestOtherRolesAreRejected(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	for _, role := range []pki.Role{pki.RoleViewer, pki.RoleClient, pki.RoleAgent, pki.RoleNode, pki.RoleServer} {
		if _, err := f.client(role).Status(t.Context(), &rowv1.StatusRequest{Module: module}); errs.Code(err) != codes.Unavailable {
			t.Errorf("%s: %v", role, err)
		}
	}
}

func TestMetrics(t *testing.T) {
	t.Parallel()
	f := newFixture(t)
	mod, table := f.start(nil, number)
	mod.setCounters(instance.Counters{Produced: 10, Processed: 4, Dropped: 5, Failed: 1, Rows: 4})
	table.Append(make([]byte, 16<<20))
	reg := prometheus.NewRegistry()
	reg.MustRegister(&f.runs, f.rows)
	families, err := reg.Gather()
	if err != nil {
		t.Fatal(err)
	}
	got := make(map[string]float64)
	for _, family := range families {
		for _, m := range family.GetMetric() {
			got[family.GetName()+" "+m.GetLabel()[0].GetValue()+" "+m.GetLabel()[1].GetValue()] = m.GetCounter().GetValue()
		}
	}
	const events, rows = "trivet_node_modules_events_total ", "trivet_node_modules_rows_total "
	if diff := cmp.Diff(map[string]float64{
		events + "counter failed": 1, events + "counter dropped": 5, events + "counter processed": 4,
		rows + "counter dropped": 2 << 20, rows + "counter written": 0,
	}, got); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}

func (f *fixture) awaitWritten(rows uint64) {
	f.t.Helper()
	wait.Until(f.t, "rows are written", func() bool { return f.rows.Stats(sqlite.Name, module).Written == rows })
}

func TestQueryReportsGaps(t *testing.T) {
	t.Parallel()
	const oversized = 2 << 20 // rows; more than the queue holds
	f := newFixture(t)
	_, table := f.start(nil, number)
	table.Append(numbers(1, 1))
	f.awaitWritten(1)
	firstDrop := time.Now().UnixMilli()
	wantGap := func(rows uint64) {
		t.Helper()
		_, last, err := f.query(&rowv1.QueryRequest{Sql: "SELECT count(*) FROM counter JOIN trivet_ranges"})
		if err != nil || len(last.GetGaps()) != 1 {
			t.Fatalf("last response = %v, %v; want one gap", last, err)
		}
		if g := last.GetGaps()[0]; g.GetModule() != module || g.GetRows() != rows || g.GetAfter() == 0 || g.GetAfter() > firstDrop || g.GetBefore() < firstDrop {
			t.Errorf("gap = %v, want %d rows in a period that includes %d", g, rows, firstDrop)
		}
	}
	table.Append(make([]byte, 8*oversized))
	wantGap(oversized)
	table.Append(numbers(2, 2)) // records the gap in the store
	f.awaitWritten(2)
	wantGap(oversized)
	table.Append(make([]byte, 8*oversized))
	wantGap(2 * oversized)
}

func TestStalledClientsReleaseQuerySlots(t *testing.T) {
	t.Parallel()
	f := newFixture(t, func(s *Service) { s.queryTimeout = 2 * time.Second })
	for range maxQueries {
		const endless = "WITH RECURSIVE x(n) AS (SELECT 1 UNION ALL SELECT n FROM x) SELECT zeroblob(1000000) FROM x"
		stream, err := f.client(pki.RoleOperator).Query(t.Context(), &rowv1.QueryRequest{Sql: endless})
		if err == nil {
			_, err = stream.Header() // waits until the query has a slot
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	wait.For(t, wait.Timeout, "another query succeeds", func() error {
		_, _, err := f.query(&rowv1.QueryRequest{Sql: "SELECT 1"})
		if err != nil && errs.Reason(err) != ReasonBusy {
			t.Errorf("Query() = %v, want success or reason %s", err, ReasonBusy)
		}
		return err
	})
}
