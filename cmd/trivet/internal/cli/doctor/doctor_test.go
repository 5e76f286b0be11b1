package doctor

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"trivet/cmd/trivet/internal/cli"
	"trivet/cmd/trivet/internal/cli/clitest"
	"trivet/internal/auth/pki"
	"trivet/internal/auth/provision"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

func TestMain(m *testing.M) { clitest.Main(m) }

func TestExitCodeMatchesFindings(t *testing.T) {
	fx := clitest.New(t, 3, NewCommand)
	fx.Manager.Populate(clitest.Epoch)
	for level, want := range map[string]int{"ok": 0, "skipped": 0, "warning": 0, "unknown": 1, "critical": 1} {
		fx.Manager.Change(func() {
			fx.Manager.Findings = []*operatorv1.Finding{{Kind: "node", Target: "n1", Check: "disk", Level: level, Hint: "make room"}}
		})
		for _, format := range []string{"table", "wide", "json", "jsonl", "yaml"} {
			if out, stderr, code := fx.Run("doctor", "-o", format); code != want || !strings.Contains(out, "make room") {
				t.Errorf("%s as %s: exit %d, want %d:\n%s%s", level, format, code, want, out, stderr)
			}
		}
	}
}

func TestUnavailableServers(t *testing.T) {
	fx := clitest.New(t, 3, NewCommand)
	fx.Manager.Populate(clitest.Epoch)
	want := func(code int, text string, args ...string) {
		t.Helper()
		if out, stderr, got := fx.Run(append([]string{"doctor", "-o", "jsonl"}, args...)...); got != code || !strings.Contains(out, text) {
			t.Errorf("exit %d, want %d and %s in:\n%s%s", got, code, text, out, stderr)
		}
	}
	servers := fx.Manager.Servers
	servers[2].Kill()
	want(0, servers[2].Address+`","check":"address","level":"warning"`)
	want(0, `"check":"leader"`, "--server", fx.Manager.StartBalancer(2, 0, 1))
	fx.Manager.Change(func() { fx.Manager.Findings = nil })
	want(1, `"check":"diagnosis","level":"unknown"`)
	servers[0].Kill()
	servers[1].Kill()
	want(1, `"check":"address","level":"critical"`)
}

func TestOwnCertificate(t *testing.T) {
	issued, err := provision.Init(provision.Options{Dir: t.TempDir(), Cluster: "test", Clients: []string{"ann"}, TTL: time.Hour}, time.Now())
	if err != nil {
		t.Fatal(err)
	}
	creds, err := pki.LoadCredentials(issued[0].Dir)
	if err != nil {
		t.Fatal(err)
	}
	for age, want := range map[time.Duration]string{0: "ok", 55 * time.Minute: "warning", 2 * time.Hour: "critical"} {
		if got := checkCertificate("test", creds, time.Now().Add(age)); got.Level != want {
			t.Errorf("after %s: %v, want %s", age, got, want)
		}
	}
}

func TestOverlappingSubnets(t *testing.T) {
	local := []netip.Prefix{netip.MustParsePrefix("192.168.1.0/24"), netip.MustParsePrefix("172.20.5.0/24")}
	got := checkOverlaps(local, []netip.Prefix{netip.MustParsePrefix("172.20.0.0/16")})
	if len(got) != 1 || got[0].Level != "warning" || !strings.HasSuffix(got[0].Hint, "--never-proxy 172.20.5.0/24") {
		t.Errorf("checkOverlaps() = %+v, want one warning with the flag", got)
	}
}

func TestPointToPods(t *testing.T) {
	findings := []Finding{
		{Kind: "server", Check: "reachable", Level: "critical", Hint: "add a peer"},
		{Kind: "server", Check: "address", Level: "critical", Hint: "list the peers"},
	}
	pointToPods(findings, "tools")
	if !strings.Contains(findings[0].Hint, "kubectl -n tools get pods") || findings[1].Hint != "list the peers" {
		t.Errorf("got %v, want a new hint only for the server that is down", findings)
	}
}

func TestSeparateClustersAreNamed(t *testing.T) {
	server := func(name, origin string) cli.Server {
		return cli.Server{Name: name, Address: name + ":7400", Status: &operatorv1.StatusResponse{Origin: origin}}
	}
	advice := Finding{Check: "tolerance", Level: "warning", Hint: "add servers"}
	one := []cli.Server{server("a", "A"), server("b", "A"), server("new", ""), {Address: "down:7400"}}
	if got := reportSplit([]Finding{advice}, one); len(got) != 1 || got[0] != advice {
		t.Errorf("one cluster: %v", got)
	}
	got := reportSplit([]Finding{advice}, append(one, server("c", "C"), server("d", "D")))
	const want = "the servers form 3 separate clusters: a at a:7400 and b at b:7400; c at c:7400; d at d:7400"
	if len(got) != 1 || got[0].Message != want || CheckFindings(got) == nil {
		t.Errorf("three clusters: %v, want only a failure with %q", got, want)
	}
}
