//go:build linux

package bench

import (
	"context"
	"errors"
	"net"
	"os"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"trivet/dev/launch"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/proto/trivet/operator/v1/operatorsvc"
	"trivet/test/kit/wait"
)

// fakeServer counts requests and reports server-1 as the leader.
type fakeServer struct {
	operatorsvc.UnimplementedOperatorServer
	name  string
	puts  atomic.Int64
	gets  atomic.Int64
	fails atomic.Bool
}

func (f *fakeServer) Status(context.Context, *operatorv1.StatusRequest) (*operatorv1.StatusResponse, error) {
	return &operatorv1.StatusResponse{Server: f.name, Leader: launch.ServerName(0)}, nil
}

func (f *fakeServer) PutConfig(_ context.Context, req *operatorv1.PutConfigRequest) (*operatorv1.PutConfigResponse, error) {
	if f.fails.Load() || len(req.GetValue()) == 0 {
		return nil, errors.New("no")
	}
	f.puts.Add(1)
	return new(operatorv1.PutConfigResponse), nil
}

func (f *fakeServer) GetConfig(context.Context, *operatorv1.GetConfigRequest) (*operatorv1.GetConfigResponse, error) {
	f.gets.Add(1)
	return new(operatorv1.GetConfigResponse), nil
}

// newFakeStore returns a store of three fakeServers, with idle placeholder
// processes.
func newFakeStore(t *testing.T) (*store, []*fakeServer) {
	t.Helper()
	st := &store{dialect: trivetDialect{}, name: "fake", topo: &topology{dir: t.TempDir()}, creds: insecure.NewCredentials()}
	var all []*fakeServer
	for i := range numServers {
		ln, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		f := &fakeServer{name: launch.ServerName(i)}
		srv := grpc.NewServer()
		operatorsvc.RegisterOperatorServer(srv, f)
		served := make(chan error, 1)
		go func() { served <- srv.Serve(ln) }()
		t.Cleanup(func() { srv.Stop(); <-served })
		p := &launch.Process{Name: f.name, Path: "sleep", Args: []string{"1000"}, LogFile: os.DevNull}
		t.Cleanup(func() {
			if err := p.Stop(); err != nil {
				t.Error(err)
			}
		})
		if err := p.Start(); err != nil {
			t.Fatal(err)
		}
		st.procs, st.addresses, all = append(st.procs, p), append(st.addresses, ln.Addr().String()), append(all, f)
		cc, err := st.dial(i)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { cc.Close() })
		st.control = append(st.control, cc)
	}
	return st, all
}

func TestLoadDistribution(t *testing.T) {
	for name, c := range map[string]struct {
		load          load
		wantFollowers bool
		count         func(*fakeServer) int64
	}{
		"puts to the leader": {load{op: opPut, workers: 3}, false, func(f *fakeServer) int64 { return f.puts.Load() }},
		"puts, spread":       {load{op: opPut, workers: 1, spread: true}, true, func(f *fakeServer) int64 { return f.puts.Load() }},
		"stale gets, spread": {load{op: opGetStale, workers: 4, spread: true}, true, func(f *fakeServer) int64 { return f.gets.Load() }},
	} {
		t.Run(name, func(t *testing.T) {
			st, all := newFakeStore(t)
			ctx, cancel := context.WithCancel(t.Context())
			c.load.duration = time.Hour
			var wg sync.WaitGroup
			defer wg.Wait()
			defer cancel()
			wg.Go(func() {
				if _, err := c.load.run(ctx, st); !errors.Is(err, context.Canceled) {
					t.Errorf("run() = %v, want it canceled", err)
				}
			})
			// Some worker has then been through all its connections.
			wait.Until(t, "the leader has had several requests for each worker", func() bool { return c.count(all[0]) > 10*int64(c.load.workers) })
			if got := c.count(all[1]) > 0 && c.count(all[2]) > 0; got != c.wantFollowers {
				t.Errorf("followers received %d and %d requests", c.count(all[1]), c.count(all[2]))
			}
		})
	}
}

func TestSampleOfLoad(t *testing.T) {
	const ms = time.Millisecond
	got := newSample([]time.Duration{4 * ms, ms, 3 * ms, 2 * ms}, 2*time.Second, ms)
	if want := (sample{perSecond: 2, p50: 3 * ms, p99: 4 * ms, cpu: 2500 * ms}); got != want {
		t.Errorf("newSample() = %+v, want %+v", got, want)
	}
	// On a busy machine, no call may end in time. That is a result too.
	st, _ := newFakeStore(t)
	if got, err := (load{op: opPut, workers: 2, duration: 50 * ms}).run(t.Context(), st); err != nil || got.p50 <= 0 || got.p99 < got.p50 {
		t.Errorf("run() = %+v, %v; want ordered percentiles", got, err)
	}
}

func TestLoadStopsOnError(t *testing.T) {
	st, all := newFakeStore(t)
	all[0].fails.Store(true)
	if _, err := (load{op: opPut, workers: 2, duration: time.Hour}).run(t.Context(), st); err == nil {
		t.Error("run() succeeded against a failing server")
	}
}

func TestWorkerKeysAreDistinct(t *testing.T) {
	l := load{workers: 64}
	seen := make(map[string]bool)
	for w := range l.workers {
		for n := range 100 {
			key := l.key(w, n)
			if len(key) != 8 || seen[key] {
				t.Fatalf("key(%d, %d) = %q, want a unique 8-byte key", w, n, key)
			}
			seen[key] = true
		}
	}
}

func TestFilterCases(t *testing.T) {
	var got []string
	for _, c := range filterCases(raftCases(time.Second), []string{"put, 64"}) {
		got = append(got, c.name)
	}
	want := []string{"put, 64 writers, to the leader", "put, 64 writers, over all servers"}
	if !slices.Equal(got, want) {
		t.Errorf("filterCases() = %q, want %q", got, want)
	}
	for _, target := range raftTargetList() {
		if len(filterCases(raftCases(time.Second), []string{target.name})) == 0 {
			t.Errorf("target %q matches no case", target.name)
		}
	}
}

func TestProbes(t *testing.T) {
	st, all := newFakeStore(t)
	p, err := connectProbes(t.Context(), st)
	if err != nil {
		t.Fatal(err)
	}
	at := time.Now()
	all[1].fails.Store(true)
	p.start(t.Context(), st, 0)
	ctx, cancel := context.WithTimeout(t.Context(), 10*time.Second)
	defer cancel()
	if err := pollUntil(ctx, func() (bool, error) { _, ok := p.firstAfter(at, 2); return ok, nil }); err != nil {
		t.Fatal(err)
	}
	if _, ok := p.firstAfter(at, 1); ok {
		t.Error("recorded a write through the failing server")
	}
	if _, ok := p.firstAfter(at, 0); ok {
		t.Error("recorded a write through the excluded server")
	}
	all[1].fails.Store(false)
	if err := pollUntil(ctx, func() (bool, error) { _, ok := p.firstAfter(at, 1); return ok, nil }); err != nil {
		t.Fatal(err)
	}
	if err := p.close(); err != nil {
		t.Error(err)
	}
}
