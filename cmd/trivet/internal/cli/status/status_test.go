package status

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
)

func TestMain(m *testing.M) { clitest.Main(m) }

func TestStatus(t *testing.T) {
	t.Parallel()
	r := clitest.New(t, 3, NewCommand)
	clitest.Populate(r)
	r.Golden("status", "status", "status -o json")
	// A dead server is marked unreachable.
	r.Manager.Server("s2").Kill()
	out, _, code := r.Run("status", "-o", "json")
	var v statusView
	if err := json.Unmarshal([]byte(out), &v); err != nil || code != 0 {
		t.Fatalf("exit %d, %v: %s", code, err, out)
	}
	for _, s := range v.Servers {
		if want := s.Name != "s2"; s.Reachable != want || (s.Error == "") != want {
			t.Errorf("server %+v, want reachable %v", s, want)
		}
	}
	// A hung server does not block the command.
	r.Manager.Server("s3").Hang()
	start := time.Now()
	if _, _, code = r.Run("status"); code != 0 || time.Since(start) > cli.ProbeTimeout+5*time.Second {
		t.Errorf("with a hung server: exit %d after %s", code, time.Since(start))
	}
	// The command fails only if all servers are down.
	r.Manager.Server("s1").Kill()
	r.Manager.Server("s3").Kill()
	out, errOut, code := r.Run("status")
	if code != 6 || out != "" || !strings.Contains(errOut, "none of 3 servers responded") || !strings.Contains(errOut, "Hint:") {
		t.Errorf("without servers: exit %d, %q, %q", code, out, errOut)
	}
}
