//go:build e2e

package system

import (
	"context"
	"errors"
	"fmt"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// failOpenTimeout is how long after the failure of the traffic process a new connection may
// still fail (P4). The kernel enforces it, so it does not depend on the speed of the machine.
const failOpenTimeout = time.Second

// TestNodeFails pauses and kills the traffic process during an intercept, and then
// stops the node gracefully.
func TestNodeFails(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})
	t.Run("traffic process hangs", func(t *testing.T) {
		// Connections made before the hang is detected are stuck in the listener's
		// backlog, so look for the first one that the application serves.
		testTrafficFailure(t, c, i, syscall.SIGSTOP, func(ctx context.Context, since time.Time) (time.Duration, error) {
			v, err := firstResponse(ctx, c, func(v harness.Response) bool { return v.Backend == harness.App })
			return v.Start.Sub(since), err
		})
	})
	t.Run("traffic process dies", func(t *testing.T) {
		// The listener survives the process, so its replacement may serve the backlog
		// before any connection reaches the application.
		testTrafficFailure(t, c, i, syscall.SIGKILL, func(ctx context.Context, since time.Time) (time.Duration, error) {
			v, err := firstResponse(ctx, c, func(harness.Response) bool { return true })
			return v.End.Sub(since), err
		})
	})
	t.Run("graceful stop", func(t *testing.T) { testGracefulNodeStop(t, c) })
	// The intercept resumes when the node restarts.
	c.Debug = true
	c.StartNode(t, 1)
	wait.For(t, waitTimeout, "requests reach the local process again", func() error {
		return harness.CheckBackend(harness.GetConcurrently(t.Context(), 4, c.V4, c.V6), harness.Local)
	})
	awaitIntercept(t, c, i)
	wantBackend(t, c, harness.Local)
	t.Run("debug access", func(t *testing.T) { testDebugAccess(t, c) })
	i.Interrupt(t)
	wantBackend(t, c, harness.App)
	c.WantSameState(t)
}

// awaitIntercept waits until every running server lists i as active. A node arms the
// port before it reports to the manager.
func awaitIntercept(t *testing.T, c *harness.Cluster, i *harness.Intercept) {
	t.Helper()
	for _, s := range c.RunningServers() {
		wait.Until(t, "the intercept is active again", func() bool {
			got := c.Intercepts(t, s)
			return len(got) == 1 && got[0].ID == i.ID && got[0].Disposition == "ACTIVE" && got[0].OwnerState == "PRESENT"
		})
	}
}

// testTrafficFailure sends sig to the traffic process. awaitRecovery waits until
// new connections are served and returns the time since the signal.
func testTrafficFailure(t *testing.T, c *harness.Cluster, i *harness.Intercept, sig syscall.Signal,
	awaitRecovery func(context.Context, time.Time) (time.Duration, error),
) {
	conn := openConn(t, c.V4)
	wantConnBackend(t, conn, harness.Local)
	pid := c.TrafficPID(t)
	load := harness.StartLoad(c.V4, c.V6)
	defer load.Stop()
	signaled := time.Now()
	if err := syscall.Kill(pid, sig); err != nil {
		t.Fatal(err)
	}
	elapsed, err := awaitRecovery(harness.Deadline(t, waitTimeout), signaled)
	if err != nil {
		t.Fatal(err)
	}
	// The supervisor kills a hung process after one second.
	if err := awaitPeerClose(t, conn, waitTimeout); !errors.Is(err, syscall.ECONNRESET) {
		t.Errorf("Read() on an intercepted connection = %v, want ECONNRESET", err)
	}
	if err := load.Await(harness.Deadline(t, waitTimeout), 20, harness.Local, signaled.Add(elapsed)); err != nil {
		t.Fatalf("intercept did not recover: %v", err)
	}
	for _, v := range harness.StartedAfter(load.Stop(), signaled.Add(failOpenTimeout)) {
		if v.Err != nil {
			t.Errorf("request sent %s after the signal: %v", v.Start.Sub(signaled), v)
		}
	}
	if got := c.TrafficPID(t); got == pid {
		t.Errorf("process %d is still the traffic process", pid)
	}
	wantBackend(t, c, harness.Local)
	awaitIntercept(t, c, i)
	t.Logf("new connections were served %s after the signal", elapsed.Round(time.Millisecond))
}

// firstResponse starts a request every 20 ms and returns the first successful
// response that satisfies match.
func firstResponse(ctx context.Context, c *harness.Cluster, match func(harness.Response) bool) (harness.Response, error) {
	ctx, cancel := context.WithCancel(ctx)
	responses := make(chan harness.Response, 64)
	inFlight := 0
	defer func() {
		cancel()
		for ; inFlight > 0; inFlight-- {
			<-responses
		}
	}()
	tick := time.NewTicker(20 * time.Millisecond)
	defer tick.Stop()
	for {
		select {
		case <-tick.C:
			if inFlight < cap(responses) {
				inFlight++
				go func() { responses <- c.V4.Get(ctx) }()
			}
		case v := <-responses:
			inFlight--
			if v.Err == nil && match(v) {
				return v, nil
			}
		case <-ctx.Done():
			return harness.Response{}, fmt.Errorf("wait for a matching response: %w", ctx.Err())
		}
	}
}

// testGracefulNodeStop sends SIGTERM to the node under load.
func testGracefulNodeStop(t *testing.T, c *harness.Cluster) {
	conn := openConn(t, c.V4)
	wantConnBackend(t, conn, harness.Local)
	load := harness.StartLoad(c.V4, c.V6)
	defer load.Stop()
	if err := load.Await(harness.Deadline(t, waitTimeout), 20, harness.Local, time.Time{}); err != nil {
		t.Fatal(err)
	}
	signaled := time.Now()
	if err := c.Node.Signal(syscall.SIGTERM); err != nil {
		t.Fatal(err)
	}
	// New connections go to the application while open ones drain.
	if err := load.Await(harness.Deadline(t, waitTimeout), 20, harness.App, signaled); err != nil {
		t.Fatal(err)
	}
	if !c.Node.Running() {
		t.Error("node exited without draining an open connection")
	}
	wantConnBackend(t, conn, harness.Local)
	if err := conn.Close(); err != nil {
		t.Fatal(err)
	}
	code, err := c.Node.Wait(harness.Deadline(t, waitTimeout))
	if err != nil {
		t.Fatal(err)
	}
	if code != 0 {
		t.Errorf("node exit code = %d, want 0: %s", code, c.Node.Stderr())
	}
	wantBackend(t, c, harness.App)
	for _, v := range harness.StartedAfter(load.Stop(), signaled) {
		if v.Err != nil {
			t.Errorf("request sent %s after SIGTERM: %v", v.Start.Sub(signaled), v)
		}
	}
}
