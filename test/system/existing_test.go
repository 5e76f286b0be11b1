//go:build e2e

package system

import (
	"strings"
	"testing"

	"trivet/test/kit/harness"
	"trivet/test/kit/wait"
)

// TestExistingConnections checks how each --existing mode treats connections that
// were opened before the intercept.
func TestExistingConnections(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	local := harness.StartLocal(t)
	for _, tc := range []struct {
		mode, wantMessage string
		wantClosed        bool
	}{
		{"move", "2 existing connections: moved between requests", false},
		{"kill", "2 existing connections: closed", true},
	} {
		early := []*harness.Conn{openConn(t, c.V4), openConn(t, c.V6)}
		for _, conn := range early {
			wantConnBackend(t, conn, harness.App)
		}
		i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port, Args: []string{"--existing", tc.mode}})
		if got := i.Events("active", 0)[0].Message; !strings.Contains(got, tc.wantMessage) {
			t.Errorf("%s: active message = %q, want it to contain %q", tc.mode, got, tc.wantMessage)
		}
		for _, conn := range early {
			if tc.wantClosed {
				_ = awaitPeerClose(t, conn, waitTimeout)
			} else {
				wait.Until(t, "the connection is moved", func() bool {
					got, err := conn.Get(harness.Deadline(t, waitTimeout))
					if err != nil {
						t.Fatal(err)
					}
					return got == harness.Local
				})
			}
			conn.Close()
		}
		wantBackend(t, c, harness.Local)
		i.Interrupt(t)
		awaitReleased(t, c)
	}
}
