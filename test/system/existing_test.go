//go:build e2e

package system

import (
	"strings"
	"testing"

	"trivet/test/kit/harness"
)

// TestExistingConnections checks that connections which were opened before the intercept move to it.
func TestExistingConnections(t *testing.T) {
	t.Parallel()
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	local := harness.StartLocal(t)
	early := []*harness.Conn{openConn(t, c.V4), openConn(t, c.V6)}
	for _, conn := range early {
		wantConnBackend(t, conn, harness.App)
	}
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port})
	const want = "2 existing connections: taken over when needed, if HTTP/1"
	if got := i.Events("active", 0)[0].Message; !strings.Contains(got, want) {
		t.Errorf("active message = %q, want it to contain %q", got, want)
	}
	for _, conn := range early {
		wantConnBackend(t, conn, harness.Local)
		conn.Close()
	}
	i.Interrupt(t)
	awaitReleased(t, c)
}
