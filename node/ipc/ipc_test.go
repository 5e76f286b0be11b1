//go:build linux

package ipc_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"go.uber.org/goleak"
	"golang.org/x/sys/unix"

	"trivet/internal/health"
	"trivet/internal/runtime/selfprofile"
	"trivet/node/ipc"
	"trivet/node/workload"
	operatorv1 "trivet/proto/trivet/operator/v1"
	"trivet/test/kit/wait"
)

func TestMain(m *testing.M) { goleak.VerifyTestMain(m) }

// fakeSupervisor is a TrafficHandler that records its calls.
type fakeSupervisor struct {
	welcome   ipc.Welcome
	shared    bool
	processes func() []ipc.Process
	attach    func(context.Context, ipc.AttachRequest) (ipc.Attached, []*os.File, error)

	mu       sync.Mutex
	detached []string
	beats    int
	statuses []ipc.Status
	retired  bool
	notified chan struct{} // receives once per one-way message
}

func (h *fakeSupervisor) Welcome() (ipc.Welcome, *os.File, error) {
	if !h.shared {
		return h.welcome, nil, nil
	}
	f, err := os.Open(os.DevNull)
	return h.welcome, f, err
}

func (h *fakeSupervisor) Attach(ctx context.Context, r ipc.AttachRequest) (ipc.Attached, []*os.File, error) {
	return h.attach(ctx, r)
}

func (h *fakeSupervisor) Detach(uid string) error {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.detached = append(h.detached, uid)
	if uid == "stuck" {
		return errors.New("detach failed")
	}
	return nil
}

func (*fakeSupervisor) ReportBug(health.Check, string) {}

func (h *fakeSupervisor) Heartbeat() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.beats++
	h.notified <- struct{}{}
}

func (h *fakeSupervisor) Status(s ipc.Status) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.statuses = append(h.statuses, s)
	h.notified <- struct{}{}
}

func (h *fakeSupervisor) Ready() { h.Heartbeat() }

func (h *fakeSupervisor) Retired() {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.retired = true
	h.notified <- struct{}{}
}

func (h *fakeSupervisor) Processes(context.Context) []ipc.Process { return h.processes() }

func (h *fakeSupervisor) Listen() (*os.File, error) { return os.Open(os.DevNull) }

// connectPair runs a connected server and client until the test ends.
func connectPair(t *testing.T, h *fakeSupervisor, metrics func(io.Writer) error) (*ipc.Server, *ipc.Client, ipc.Welcome, *os.File) {
	t.Helper()
	h.notified = make(chan struct{}, 16)
	server, socket, err := ipc.Pair()
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := server.Serve(t.Context(), h); err != nil {
			t.Errorf("serve: %v", err)
		}
	})
	client, welcome, beat, err := ipc.Connect(socket, metrics)
	if err != nil {
		t.Fatal(err)
	}
	wg.Go(func() {
		if err := client.Run(); err != nil {
			t.Errorf("run: %v", err)
		}
	})
	t.Cleanup(func() {
		client.Close()
		server.Close()
		wg.Wait()
	})
	return server, client, welcome, beat
}

func TestWelcome(t *testing.T) {
	t.Parallel()
	want := ipc.Welcome{
		BootID: "boot", Backend: "sk_lookup", AttachedPods: []string{"a", "b"},
		SharedHeartbeat: true, Settings: json.RawMessage(`{"x":1}`),
	}
	_, _, got, beat := connectPair(t, &fakeSupervisor{welcome: want, shared: true}, nil)
	if d := cmp.Diff(want, got); d != "" {
		t.Errorf("welcome (-want +got):\n%s", d)
	}
	if beat == nil {
		t.Fatal("no descriptor came with the welcome")
	}
	beat.Close()
}

func TestDescriptorsArriveInOrder(t *testing.T) {
	t.Parallel()
	h := &fakeSupervisor{}
	h.attach = func(_ context.Context, r ipc.AttachRequest) (ipc.Attached, []*os.File, error) {
		if d := cmp.Diff(ipc.AttachRequest{UID: "u", Net: workload.Net{Path: "/x"}, ProxyAddrs: []string{"127.0.0.1:1"}}, r); d != "" {
			return ipc.Attached{}, nil, fmt.Errorf("request (-want +got):\n%s", d)
		}
		var files []*os.File
		for i := range 5 {
			f, err := os.CreateTemp(t.TempDir(), "")
			if err != nil {
				return ipc.Attached{}, files, err
			}
			fmt.Fprint(f, i)
			files = append(files, f)
		}
		return ipc.Attached{Backend: "sk_lookup"}, files, nil
	}
	_, client, _, _ := connectPair(t, h, nil)
	attached, files, err := client.Attach(t.Context(), ipc.AttachRequest{
		UID: "u", Net: workload.Net{Path: "/x"}, ProxyAddrs: []string{"127.0.0.1:1"},
	})
	if err != nil {
		t.Fatal(err)
	}
	if attached.Backend != "sk_lookup" || len(files) != 5 {
		t.Fatalf("got %v with %d descriptors", attached, len(files))
	}
	for i, f := range files {
		buf := make([]byte, 1)
		if _, err := f.ReadAt(buf, 0); err != nil || string(buf) != fmt.Sprint(i) {
			t.Errorf("descriptor %d reads %q, %v", i, buf, err)
		}
		flags, err := unix.FcntlInt(f.Fd(), unix.F_GETFD, 0)
		if err != nil || flags&unix.FD_CLOEXEC == 0 {
			t.Errorf("descriptor %d flags = %v, %v; want FD_CLOEXEC", i, flags, err)
		}
		f.Close()
	}
}

func TestHandlerErrorsAreReturned(t *testing.T) {
	t.Parallel()
	h := &fakeSupervisor{attach: func(context.Context, ipc.AttachRequest) (ipc.Attached, []*os.File, error) {
		return ipc.Attached{}, nil, errors.New("no such namespace")
	}}
	_, client, _, _ := connectPair(t, h, nil)
	if _, _, err := client.Attach(t.Context(), ipc.AttachRequest{UID: "u"}); err == nil || err.Error() != "no such namespace" {
		t.Errorf("attach: %v", err)
	}
	if err := client.Detach(t.Context(), "u"); err != nil {
		t.Errorf("detach: %v", err)
	}
	if err := client.Detach(t.Context(), "stuck"); err == nil || err.Error() != "detach failed" {
		t.Errorf("detach: %v", err)
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if !slices.Equal(h.detached, []string{"u", "stuck"}) {
		t.Errorf("detached = %v, want [u stuck]", h.detached)
	}
}

func TestHeartbeatAndStatus(t *testing.T) {
	t.Parallel()
	h := &fakeSupervisor{}
	_, client, _, _ := connectPair(t, h, nil)
	if err := errors.Join(client.Heartbeat(), client.Heartbeat(), client.Status(ipc.Status{Connected: true})); err != nil {
		t.Fatal(err)
	}
	for range 3 {
		<-h.notified
	}
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.beats != 2 || len(h.statuses) != 1 || h.statuses[0] != (ipc.Status{Connected: true}) {
		t.Errorf("got %d heartbeats and statuses %v, want 2 and one status", h.beats, h.statuses)
	}
}

func TestLargeMetrics(t *testing.T) {
	t.Parallel()
	long := strings.Repeat("metric 1\n", 1<<16)
	server, _, _, _ := connectPair(t, &fakeSupervisor{}, func(w io.Writer) error {
		_, err := io.WriteString(w, long)
		return err
	})
	got, err := server.Metrics(t.Context())
	if err != nil || string(got) != long {
		t.Errorf("got %d bytes, %v; want %d", len(got), err, len(long))
	}
}

func TestMetricsTimeout(t *testing.T) {
	t.Parallel()
	release := make(chan struct{})
	defer close(release)
	server, _, _, _ := connectPair(t, &fakeSupervisor{}, func(io.Writer) error {
		<-release
		return nil
	})
	ctx, cancel := context.WithTimeout(t.Context(), 50*time.Millisecond)
	defer cancel()
	if _, err := server.Metrics(ctx); !errors.Is(err, context.DeadlineExceeded) {
		t.Errorf("unexpected error %v", err)
	}
}

func TestSupervisorExitFailsCalls(t *testing.T) {
	t.Parallel()
	called := make(chan struct{})
	hold := make(chan struct{})
	h := &fakeSupervisor{attach: func(context.Context, ipc.AttachRequest) (ipc.Attached, []*os.File, error) {
		close(called)
		<-hold
		return ipc.Attached{}, nil, errors.New("too late")
	}}
	h.notified = make(chan struct{}, 16)
	server, socket, err := ipc.Pair()
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	// The server is closed during a call, so its result is irrelevant.
	wg.Go(func() { _ = server.Serve(t.Context(), h) })
	client, _, _, err := ipc.Connect(socket, nil)
	if err != nil {
		t.Fatal(err)
	}
	wg.Go(func() {
		if err := client.Run(); err != nil {
			t.Errorf("run: %v", err)
		}
	})
	wg.Go(func() {
		if _, _, err := client.Attach(context.Background(), ipc.AttachRequest{UID: "u"}); !errors.Is(err, ipc.ErrGone) {
			t.Errorf("attach: %v", err)
		}
	})
	<-called
	server.Close()
	<-client.Done()
	close(hold)
	wg.Wait()
	if err := client.Detach(context.Background(), "u"); !errors.Is(err, ipc.ErrGone) {
		t.Errorf("detach: %v", err)
	}
	client.Close()
}

func TestHandoverMessages(t *testing.T) {
	t.Parallel()
	h := &fakeSupervisor{notified: make(chan struct{}, 16)}
	server, socket, err := ipc.Pair()
	if err != nil {
		t.Fatal(err)
	}
	var wg sync.WaitGroup
	wg.Go(func() {
		if err := server.Serve(t.Context(), h); err != nil {
			t.Errorf("serve: %v", err)
		}
	})
	client, _, _, err := ipc.Connect(socket, nil)
	if err != nil {
		t.Fatal(err)
	}
	events := make(chan string, 4)
	client.On = ipc.Events{
		Activate:   func() { events <- "begin" },
		Retire:     func() { events <- "retire" },
		Withdraw:   func() { events <- "withdraw" },
		Reregister: func() { events <- "reregister" },
	}
	wg.Go(func() {
		if err := client.Run(); err != nil {
			t.Errorf("run: %v", err)
		}
	})
	defer func() { client.Close(); server.Close(); wg.Wait() }()

	if err := errors.Join(server.Retire(), server.Activate(), server.Withdraw(), server.Reregister()); err != nil {
		t.Fatal(err)
	}
	for _, want := range []string{"retire", "begin", "withdraw", "reregister"} {
		if got := <-events; got != want {
			t.Errorf("event = %q, want %q", got, want)
		}
	}
	ln, err := client.Listen(t.Context())
	if err != nil || ln == nil {
		t.Fatalf("Listen() = %v, %v; want a file", ln, err)
	}
	ln.Close()
	if err := errors.Join(client.Ready(), client.Retired()); err != nil {
		t.Fatal(err)
	}
	<-h.notified
	<-h.notified
	h.mu.Lock()
	defer h.mu.Unlock()
	if !h.retired {
		t.Error("Retired was not called")
	}
}

// If it did, a hung sibling could get the caller killed for missing heartbeats.
func TestProcessesDoesNotBlockHeartbeats(t *testing.T) {
	t.Parallel()
	started := make(chan struct{})
	h := &fakeSupervisor{}
	h.processes = func() []ipc.Process {
		close(started)
		select {
		case <-h.notified:
			return []ipc.Process{{Name: "debug"}}
		case <-time.After(wait.Timeout):
			return nil
		}
	}
	_, client, _, _ := connectPair(t, h, nil)
	sent := make(chan error, 1)
	go func() {
		<-started
		sent <- client.Heartbeat()
	}()
	got, err := client.Processes(t.Context())
	if err := errors.Join(err, <-sent); err != nil || len(got) != 1 {
		t.Errorf("Processes() = %v, %v; want one process", got, err)
	}
}

func TestTrafficMessageNeedsTrafficHandler(t *testing.T) {
	t.Parallel()
	server, socket, err := ipc.Pair()
	if err != nil {
		t.Fatal(err)
	}
	defer server.Close()
	served := make(chan error, 1)
	go func() { served <- server.Serve(t.Context(), struct{ ipc.Handler }{&fakeSupervisor{}}) }()
	client, _, _, err := ipc.Connect(socket, nil)
	if err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(client.Ready(), client.Close()); err != nil {
		t.Fatal(err)
	}
	if err := <-served; err == nil {
		t.Error("Serve() = nil, want a protocol error")
	}
}

func (*fakeSupervisor) ProfileProcess(
	ctx context.Context, req *operatorv1.ProfileProcessRequest,
) (*operatorv1.ProfileProcessResponse, error) {
	return selfprofile.Take(ctx, req)
}
