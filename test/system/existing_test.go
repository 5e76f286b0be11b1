package system

import (
	"strings"
	"testing"

	"trivet/test/harness"
)

// TestExistingConnections has visitors who are connected to the app before an
// intercept begins, and an owner who says what is to become of them.
func TestExistingConnections(t *testing.T) {
	harness.Require(t, harness.NGINX)
	c := harness.Start(t)
	local := harness.StartLocal(t)
	for _, tc := range []struct {
		mode, told string
		ends       bool
	}{
		{"keep", "2 existing connections: left with the application", false},
		{"drain", "2 existing connections: closed when idle", true},
		{"kill", "2 existing connections: closed", true},
	} {
		early := []*harness.Conn{open(t, c.V4), open(t, c.V6)}
		for _, conn := range early {
			ask(t, conn, harness.App)
		}
		i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: local.Port, Args: []string{"--existing", tc.mode}})
		if got := i.Events("active", 0)[0].Message; !strings.Contains(got, tc.told) {
			t.Errorf("%s: the owner was told %q, want %q", tc.mode, got, tc.told)
		}
		for _, conn := range early {
			if tc.ends {
				ends(t, conn, waitTimeout)
			} else {
				ask(t, conn, harness.App)
			}
			conn.Close()
		}
		wantBackend(t, c, harness.Local)
		i.Interrupt(t)
		released(t, c)
	}
}
