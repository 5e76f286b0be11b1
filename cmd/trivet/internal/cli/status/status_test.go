package status

import (
	"encoding/json"
	"strings"
	"testing"

	"trivet/cmd/trivet/internal/cli/clitest"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

func TestMain(m *testing.M) { clitest.Main(m) }

func TestStatus(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 3, NewCommand)
	fx.Manager.Populate(clitest.Epoch)
	fx.Golden("status", "status", "status --context shop-operator", "status -o json", "status web -H x-dev=me", "status db -n other")
	// A dead server is marked unreachable.
	fx.Manager.Change(func() {
		fx.Manager.Findings = []*operatorv1.Finding{{Kind: "server", Target: "s2", Check: "reachable", Level: "critical"}}
	})
	fx.Manager.Server("s2").Kill()
	out, _, code := fx.Run("status", "-o", "json")
	var v statusView
	if err := json.Unmarshal([]byte(out), &v); err != nil || code != 1 {
		t.Fatalf("exit %d, %v: %s", code, err, out)
	}
	for _, s := range v.Servers {
		if want := s.Name != "s2"; s.Reachable != want || (s.Error == "") != want {
			t.Errorf("server %+v, want reachable %v", s, want)
		}
	}
	// A hung server does not block the command.
	fx.Manager.Server("s3").Hang()
	if _, _, code = fx.Run("status", "--timeout", "1h"); code != 1 {
		t.Errorf("with a hung server: exit %d, want 1", code)
	}
	// Without a leader, it prints the servers and fails.
	fx.Manager.Server("s3").Kill()
	fx.Manager.Change(func() { fx.Manager.Status.Leader = "" })
	if out, _, code = fx.Run("status"); code != 6 || !strings.Contains(out, "is unavailable") {
		t.Errorf("without a leader: exit %d, %q", code, out)
	}
	fx.Manager.Server("s1").Kill()
	out, stderr, code := fx.Run("status")
	if code != 6 || out != "" || !strings.Contains(stderr, "none of 3 servers responded") || !strings.Contains(stderr, "that the addresses are correct") {
		t.Errorf("without servers: exit %d, %q, %q", code, out, stderr)
	}
}

func TestStatusLeavesPlacementToDoctor(t *testing.T) {
	t.Parallel()
	fx := clitest.New(t, 1, NewCommand)
	fx.Manager.Populate(clitest.Epoch)
	fx.Manager.Change(func() {
		fx.Manager.Findings = []*operatorv1.Finding{{Kind: "cluster", Target: "cluster", Check: "placement", Level: "warning", Message: "one machine"}}
	})
	for format, want := range map[string]bool{"table": false, "wide": true, "json": true} {
		if out, stderr, _ := fx.Run("status", "-o", format); strings.Contains(out+stderr, "one machine") != want {
			t.Errorf("-o %s printed %s%s; want the warning: %t", format, out, stderr, want)
		}
	}
}
