//go:build e2e

package system

import (
	"io"
	"strings"
	"syscall"
	"testing"

	"golang.org/x/sys/unix"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestFloodedPodFailsOpen sends a filtered port more unfinished requests than the node has
// descriptors.
func TestFloodedPodFailsOpen(t *testing.T) {
	const descriptors = 512
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	if err := unix.Prlimit(c.Node.PID(), unix.RLIMIT_NOFILE, &unix.Rlimit{Cur: descriptors, Max: descriptors}, nil); err != nil {
		t.Fatal(err)
	}
	if err := syscall.Kill(c.TrafficPID(t), syscall.SIGKILL); err != nil { // its successor has the new limit
		t.Fatal(err)
	}
	i := c.StartIntercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port, Args: []string{"--route", "/mine"}})
	i.Await(t, waitTimeout, "active", 0)
	pid := c.TrafficPID(t)

	var flood []*harness.Conn
	for range descriptors {
		conn := openConn(t, c.V4)
		_, _ = io.WriteString(conn, "GET / HTTP/1.1\r\n")
		flood = append(flood, conn)
	}
	wait.Until(t, "doctor reports the overload", func() bool {
		r := c.Trivet(t, harness.OperatorContext, "doctor")
		return r.Code != 0 && strings.Contains(r.Out, "nearly out of file descriptors")
	})
	wantBackend(t, c, harness.App)
	wait.Until(t, "the owner gets a count", func() bool {
		for _, e := range i.Events("fallback", 0) {
			if strings.Contains(e.Message, "it was overloaded") {
				return true
			}
		}
		return false
	})

	for _, conn := range flood {
		conn.Close()
	}
	wait.Until(t, "matching requests are intercepted again", func() bool {
		conn := openConn(t, c.V4)
		defer conn.Close()
		_, _ = io.WriteString(conn, "GET /mine HTTP/1.0\r\n\r\n")
		_, _ = io.ReadAll(conn)
		return len(i.Events("request", 0)) > 0
	})
	if got := c.TrafficPID(t); got != pid {
		t.Errorf("the traffic process was replaced: %d is now %d", pid, got)
	}
}
