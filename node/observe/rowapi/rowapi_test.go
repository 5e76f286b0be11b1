//go:build linux

package rowapi_test

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"net"
	"path/filepath"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"go.uber.org/goleak"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	"trivet/internal/auth/pki"
	"trivet/internal/errs"
	"trivet/internal/module/modbundle"
	"trivet/node/module/deploy"
	"trivet/node/module/instance"
	"trivet/node/observe/store"
	modulev1 "trivet/proto/trivet/module/v1"
	rowv1 "trivet/proto/trivet/row/v1"
	"trivet/proto/trivet/row/v1/rowsvc"
	"trivet/test/kit/fakemanager"
	"trivet/test/kit/rowtest"
	"trivet/test/kit/wait"
	"trivet/tunnel/carrier"
	"trivet/tunnel/flow"
	"trivet/tunnel/streamrpc"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

type fixture struct {
	*rowtest.Node
	manager *fakemanager.Manager
	api     rowsvc.RowsClient
}

func newFixture(t *testing.T) *fixture {
	t.Parallel()
	m := fakemanager.New(t, 1)
	f := &fixture{Node: rowtest.AddNode(t, m, "a"), manager: m}
	f.api = f.dial(t, pki.RoleOperator)
	return f
}

func (f *fixture) dial(t *testing.T, role pki.Role) rowsvc.RowsClient {
	return f.dialAs(t, role, "user")
}

func (f *fixture) dialAs(t *testing.T, role pki.Role, name string) rowsvc.RowsClient {
	return rowsvc.NewRowsClient(f.connect(t, role, name))
}

func (f *fixture) connect(t *testing.T, role pki.Role, name string) *grpc.ClientConn {
	conn, err := streamrpc.NewClient("a", f.configureCarrier(t, role, name))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = conn.Close() })
	return conn
}

func (f *fixture) configureCarrier(t *testing.T, role pki.Role, name string) carrier.ClientConfig {
	dir := filepath.Join(t.TempDir(), name)
	f.manager.Issue(role, name, dir)
	certs, err := pki.OpenSource(dir)
	if err != nil {
		t.Fatal(err)
	}
	return carrier.ClientConfig{
		Config: carrier.Config{
			TLS:    pki.ClientConfig(certs, pki.Policy{ALPN: []string{carrier.ALPN}, Roles: []pki.Role{pki.RoleNode}}),
			Budget: &flow.Budget{Bytes: 1 << 20}, Logger: slog.New(slog.DiscardHandler),
		},
		Dial: func(ctx context.Context, _ int) (net.Conn, string, error) {
			conn, err := new(net.Dialer).DialContext(ctx, "tcp", f.Addr)
			return conn, "direct", err
		},
	}
}

func (f *fixture) watch(t *testing.T, req *rowv1.WatchRequest) (next func() *rowv1.WatchResponse) {
	stream, err := f.api.Watch(t.Context(), req)
	if err != nil {
		t.Fatal(err)
	}
	return func() *rowv1.WatchResponse {
		t.Helper()
		resp, err := stream.Recv()
		if err != nil {
			t.Fatal(err)
		}
		return resp
	}
}

func first[T any](stream grpc.ServerStreamingClient[T], err error) (*T, error) {
	if err != nil {
		return nil, err
	}
	return stream.Recv()
}

func TestWatchReportsStateAndLosses(t *testing.T) {
	f := newFixture(t)
	next := f.watch(t, &rowv1.WatchRequest{Module: "m", AllowMissing: true})
	if state := next().GetState(); state == nil || state.GetRunning() {
		t.Fatalf("state = %v, want not running", state)
	}
	m := f.Start("m", "b:bytes")
	f.Store.RecordGap("m", store.Gap{Cause: store.CauseKernel, From: time.Now(), To: time.Now()})
	const total = 50 // exceeds the queue and all windows
	for range total {
		m.Add(1, make([]byte, 1<<20))
	}
	var rows, missed, gaps uint64
	for rows+missed < total || gaps == 0 {
		resp := next()
		rows, missed = rows+uint64(resp.GetBlock().GetCount()), missed+resp.GetMissed()
		gaps += uint64(len(resp.GetGaps()))
	}
	if missed == 0 || rows+missed != total || gaps != 1 {
		t.Errorf("got %d rows, %d missed and %d gaps", rows, missed, gaps)
	}
	start := f.Runs.Track(func(context.Context, *modbundle.Bundle, *modulev1.Scope) (deploy.Running, error) {
		return nil, errors.New("bad \xff")
	})
	_, _ = start(t.Context(), &modbundle.Bundle{Manifest: &modbundle.Manifest{Name: "m"}}, nil)
	wait.Until(t, "the watch reports the failure", func() bool { return next().GetState().GetError() == "bad \uFFFD" })
}

func TestInvalidRequests(t *testing.T) {
	f := newFixture(t)
	f.Start("m", "pid:uint")
	for req, want := range map[*rowv1.ScanRequest]codes.Code{
		{Module: "m", Columns: []string{strings.Repeat("x", 200_000)}}: codes.InvalidArgument,
		{Module: "none"}:                         codes.NotFound,
		{Module: "m", Columns: []string{"none"}}: codes.InvalidArgument,
		{Module: "m", Conditions: []*rowv1.Condition{{Column: "pid", Operator: "<"}}}: codes.InvalidArgument,
		{Module: strings.Repeat("m", 300<<10)}:                                        codes.ResourceExhausted,
	} {
		_, scanErr := first(f.api.Scan(t.Context(), req))
		_, watchErr := first(f.api.Watch(t.Context(), &rowv1.WatchRequest{Module: req.GetModule(), Columns: req.GetColumns(), Conditions: req.GetConditions()}))
		if errs.Code(scanErr) != want || errs.Code(watchErr) != want {
			t.Errorf("%.100s: Scan: %v, Watch: %v; want %s", req, scanErr, watchErr, want)
		}
	}
}

func TestRoles(t *testing.T) {
	f := newFixture(t)
	f.Start("m", "").Add(1)
	var wg sync.WaitGroup
	for _, role := range []pki.Role{pki.RoleViewer, pki.RoleAgent, pki.RoleNode, pki.RoleServer} {
		api := f.dial(t, role)
		wg.Go(func() {
			if _, err := api.Status(t.Context(), &rowv1.StatusRequest{Module: "m"}); errs.Code(err) != codes.Unavailable {
				t.Errorf("Status as %s: %v", role, err)
			}
		})
	}
	wg.Wait()
	if _, err := f.dial(t, pki.RoleClient).Status(t.Context(), &rowv1.StatusRequest{Module: "m"}); errs.Code(err) != codes.PermissionDenied {
		t.Errorf("Status as client: %v", err)
	}
}

func TestMetricsSumAllRuns(t *testing.T) {
	f := newFixture(t)
	for range 2 {
		f.Start("m", "").Report(instance.Counters{Processed: 4, Filtered: 3, Dropped: 2, Failed: 1, Goroutines: 5})
	}
	registry := prometheus.NewRegistry()
	registry.MustRegister(&f.Runs)
	families, err := registry.Gather()
	if err != nil {
		t.Fatal(err)
	}
	got := make(map[string]float64)
	for _, m := range families[0].GetMetric() {
		got[m.GetLabel()[1].GetValue()] = m.GetCounter().GetValue()
	}
	if want := map[string]float64{"processed": 8, "filtered": 6, "dropped": 4, "failed": 2}; !maps.Equal(got, want) {
		t.Errorf("events = %v, want %v", got, want)
	}
	if got := families[1].GetMetric()[0].GetGauge().GetValue(); got != 5 {
		t.Errorf("goroutines = %v, want the 5 of the current run", got)
	}
}
