//go:build e2e

package system

import (
	"errors"
	"fmt"
	"net/netip"
	"sync"
	"syscall"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"trivet/test/kit/devtest"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// TestBurstReachesClient opens thousands of connections at once through a relay and
// keeps them open. The local process must serve every one.
func TestBurstReachesClient(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: []string{"--via", "relay"}})
	for _, n := range []int{3_000, 10_000} {
		t.Run(fmt.Sprint(n), func(t *testing.T) {
			ctx := harness.Deadline(t, 2*time.Minute)
			responses := make([]harness.Response, n)
			var wg sync.WaitGroup
			for k := range responses {
				wg.Go(func() {
					conn, err := c.V4.Dial(ctx)
					if err == nil {
						t.Cleanup(func() { conn.Close() })
						responses[k].Backend, err = conn.Get(ctx)
					}
					responses[k].Err = err
				})
			}
			wg.Wait()
			if err := harness.CheckBackend(responses, harness.Local); err != nil {
				t.Error(err)
			}
		})
		awaitNodeMetric(t, c, "trivet_node_connections_open", 0)
	}
	if events := i.Events("fallback", 0); len(events) > 0 {
		t.Errorf("unexpected fallbacks: %+v", events)
	}
}

// TestAbsentClient suspends the client, which the node cannot distinguish from the
// loss of all its packets.
func TestAbsentClient(t *testing.T) {
	needs.Proof(t)
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	local := harness.StartLocal(t)
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port})
	leased := c.Intercept(t, harness.InterceptOptions{
		Name: "leased", Port: harness.AdminPortName, LocalPort: local.Port, Args: []string{"--for", "8s"},
	})
	// From here on the node must act alone.
	for _, s := range c.Dev.Servers[1:] {
		if err := s.Kill(); err != nil {
			t.Fatal(err)
		}
	}

	t.Run("lease ends", func(t *testing.T) {
		// Suspending the client keeps it from ending the lease itself.
		conn := openConn(t, c.Admin)
		wantConnBackend(t, conn, harness.Local)
		if _, err := conn.Write([]byte("GE")); err != nil { // an idle connection would go on with the application
			t.Fatal(err)
		}
		resume := suspend(t, leased)
		if err := awaitPeerClose(t, conn, 20*time.Second); !errors.Is(err, syscall.ECONNRESET) {
			t.Errorf("Read() = %v, want ECONNRESET", err)
		}
		resume()
		if e := leased.Await(t, waitTimeout, "removed", 0); e.Reason != "LEASE_EXPIRED" {
			t.Errorf("event = %+v, want reason LEASE_EXPIRED", e)
		}
		wantResponses(t, c.Admin, 1, harness.App)
	})

	t.Run("only the first callers wait", func(t *testing.T) {
		const first, later = 3, 20
		from := i.Mark()
		resume := suspend(t, i)
		wantResponses(t, c.V4, first, harness.App)
		awaitNodeMetric(t, c, armedPorts, 0)
		wantResponses(t, c.V6, later, harness.App)
		resume()
		awaitNodeMetric(t, c, armedPorts, 1)
		wantBackend(t, c, harness.Local)
		wait.For(t, waitTimeout, "the client reports the fallbacks", func() error {
			var total uint64
			for _, e := range i.Events("fallback", from) {
				total += e.Count
			}
			if total != first+later {
				return fmt.Errorf("%d connections were reported, want %d", total, first+later)
			}
			return nil
		})
	})

	t.Run("loopback listener stays private", func(t *testing.T) {
		if err := c.Nginx.Stop(); err != nil {
			t.Fatal(err)
		}
		harness.StartNginx(t, c.Pod, t.TempDir(), harness.App, netip.MustParseAddrPort("127.0.0.1:8080"), netip.MustParseAddrPort("[::1]:8080"))
		if err := i.Kill(); err != nil {
			t.Fatal(err)
		}
		for _, r := range harness.GetConcurrently(t.Context(), 2, c.V4, c.V6) {
			if !errors.Is(r.Err, syscall.ECONNRESET) && !errors.Is(r.Err, syscall.ECONNREFUSED) {
				t.Errorf("request was %v, want a reset", r)
			}
		}
	})
}

// TestInterceptWithoutTunnelIsNotActive blocks the only path that the client may use.
func TestInterceptWithoutTunnelIsNotActive(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	awaitListed := func(disposition string) {
		t.Helper()
		wait.For(t, waitTimeout, "the intercept is listed as "+disposition, func() error {
			if got := c.Intercepts(t, 0); len(got) != 1 || got[0].Disposition != disposition {
				return fmt.Errorf("intercepts: %+v", got)
			}
			return nil
		})
	}
	harness.BlockPort(t, c.DirectAddr)
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: []string{"--via", "direct"}})
	wantContains(t, "warning", i.Await(t, waitTimeout, "warning", 0).Message, "no tunnel to node "+harness.NodeName)
	awaitListed("WAITING")
	wantBackend(t, c, harness.App)

	harness.UnblockPort(t, c.DirectAddr)
	i.Await(t, waitTimeout, "active", 0)
	wantResponses(t, c.V4, 1, harness.Local)

	from := i.Mark()
	harness.BlockPort(t, c.DirectAddr)
	i.Await(t, waitTimeout, "waiting", from)
	awaitListed("NO_CLIENT")
	wantResponses(t, c.V4, 1, harness.App)

	harness.UnblockPort(t, c.DirectAddr)
	if e := i.Await(t, waitTimeout, "fallback", from); e.Count != 1 {
		t.Errorf("event = %+v, want a count of 1", e)
	}
	awaitListed("ACTIVE")
	wantBackend(t, c, harness.Local)
}

// TestRestartWithoutQuorumIsNotActive restarts the traffic process while it cannot
// learn the intercepts. The client must report waiting for the rest of its lease.
func TestRestartWithoutQuorumIsNotActive(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: []string{"--for", "12s"}})
	from := i.Mark()
	for _, s := range c.Dev.Servers[1:] {
		if err := s.Kill(); err != nil {
			t.Fatal(err)
		}
	}
	if err := syscall.Kill(c.TrafficPID(t), syscall.SIGKILL); err != nil {
		t.Fatal(err)
	}
	i.Await(t, waitTimeout, "waiting", from)
	wantBackend(t, c, harness.App)
	i.Await(t, waitTimeout, "removed", from)
	if events := i.Events("active", from); len(events) > 0 {
		t.Errorf("client reported %+v while the application received the traffic", events)
	}
}

const armedPorts = "trivet_node_ports_armed"

func awaitNodeMetric(t *testing.T, c *harness.Cluster, name string, want float64) {
	t.Helper()
	wait.For(t, waitTimeout, name, func() error {
		got, err := devtest.Metric(t.Context(), c.Node.Process, name)
		if err == nil && got != want {
			err = fmt.Errorf("value is %g, want %g", got, want)
		}
		return err
	})
}

// wantResponses sends exactly n requests and checks that backend serves them.
func wantResponses(t *testing.T, d *harness.Downstream, n int, backend string) {
	t.Helper()
	if err := harness.CheckBackend(harness.GetConcurrently(t.Context(), n, d), backend); err != nil {
		t.Error(err)
	}
}

// suspend stops the client's process until resume is called or the test ends.
func suspend(t *testing.T, i *harness.Intercept) (resume func()) {
	t.Helper()
	if err := i.Signal(syscall.SIGSTOP); err != nil {
		t.Fatal(err)
	}
	resume = func() { _ = i.Signal(syscall.SIGCONT) } // fails if the client has exited
	t.Cleanup(resume)
	// Signals are asynchronous.
	if err := unix.Waitid(unix.P_PID, i.PID(), nil, unix.WSTOPPED|unix.WNOWAIT, nil); err != nil {
		t.Fatal(err)
	}
	return resume
}

// TestHeldRequestOutlivesIntercept stops an intercept while it waits for its local process.
func TestHeldRequestOutlivesIntercept(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	for name, filter := range map[string][]string{"port": nil, "filter": {"--route", "/*"}} {
		t.Run(name, func(t *testing.T) {
			local := harness.StartLocal(t)
			i := c.Intercept(t, harness.InterceptOptions{Name: name, LocalPort: local.Port, Args: filter})
			if err := local.Stop(); err != nil {
				t.Fatal(err)
			}
			conn := openConn(t, c.V4)
			answered := make(chan harness.Response, 1)
			go func() {
				backend, err := conn.Get(t.Context())
				answered <- harness.Response{Backend: backend, Err: err}
			}()
			i.Await(t, waitTimeout, "holding", 0)
			i.Interrupt(t)
			if err := harness.CheckBackend([]harness.Response{<-answered}, harness.App); err != nil {
				t.Error(err)
			}
		})
	}
}
