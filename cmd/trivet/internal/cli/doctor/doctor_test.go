package doctor

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"trivet/cmd/trivet/internal/cli/clitest"
	operatorv1 "trivet/proto/trivet/operator/v1"
)

func TestMain(m *testing.M) { clitest.Main(m) }

func TestDoctor(t *testing.T) {
	for name, c := range map[string]struct {
		setup func(fx *clitest.Fixture)
		code  int
		want  string
	}{
		"healthy": {func(*clitest.Fixture) {}, 0, `"check":"state","level":"ok"`},
		"full disk": {func(fx *clitest.Fixture) {
			fx.Manager.Health["s1"].Checks[0] = &operatorv1.HealthCheck{Name: "disk", Level: "critical", Message: "full", Hint: "make room"}
		}, 1, `"target":"s1","check":"disk","level":"critical","message":"full","hint":"make room"`},
		"clock skew": {func(fx *clitest.Fixture) {
			fx.Manager.Health["s2"].Time = timestamppb.New(fx.Now.Add(3 * time.Second))
		}, 1, `"check":"clocks","level":"critical","message":"server clocks are 3s apart"`},
		"no leader": {func(fx *clitest.Fixture) { fx.Manager.Status.Leader = "" }, 1, `"check":"leader","level":"critical","message":"no leader"`},
		"state not comparable": {func(fx *clitest.Fixture) {
			fx.Manager.Digests["s3"].Revision++
		}, 0, `"check":"state","level":"skipped"`},
		"diverged state": {func(fx *clitest.Fixture) {
			fx.Manager.Digests["s3"] = &operatorv1.DigestResponse{Server: "s3", Revision: 42, Schema: 1, Digest: []byte{1}}
		}, 1, `"check":"state","level":"critical"`},
	} {
		t.Run(name, func(t *testing.T) {
			fx := clitest.New(t, 3, NewCommand)
			clitest.Populate(fx)
			clitest.ReportHealthy(fx)
			fx.Manager.Change(func() { c.setup(fx) })
			out, stderr, code := fx.Run("doctor", "-o", "jsonl", "--context", "shop-operator")
			if code != c.code || !strings.Contains(out, c.want) {
				t.Errorf("exit %d, want %d and %s in:\n%s%s", code, c.code, c.want, out, stderr)
			}
		})
	}
}

func TestDoctorUnreachableServer(t *testing.T) {
	fx := clitest.New(t, 3, NewCommand)
	clitest.Populate(fx)
	clitest.ReportHealthy(fx)
	gone := fx.Manager.Servers[2]
	gone.Kill()
	out, _, code := fx.Run("doctor", "--context", "shop-operator", "--timeout", "5s")
	if code != 1 || !strings.Contains(out, gone.Address) || !strings.Contains(out, "critical") {
		t.Errorf("exit %d:\n%s", code, out)
	}
}

func TestDoctorThroughOneAddress(t *testing.T) {
	const compared, skipped = `"check":"state","level":"ok"`, `"check":"state","level":"skipped"`
	for name, c := range map[string]struct {
		backends     []int
		killed       bool
		code         int
		level, state string
	}{
		"load balancer": {[]int{0, 1, 2}, false, 0, "ok", compared},
		"server down":   {[]int{2, 0, 1}, true, 1, "critical", skipped},
		"port forward":  {[]int{0}, false, 0, "warning", skipped},
	} {
		t.Run(name, func(t *testing.T) {
			fx := clitest.New(t, 3, NewCommand)
			clitest.Populate(fx)
			clitest.ReportHealthy(fx)
			fx.Manager.Change(func() {
				for _, s := range fx.Manager.Status.Servers {
					s.Address = "127.0.0.1:1"
				}
				fx.Manager.Status.Servers[2].Reachable = !c.killed
			})
			if c.killed {
				fx.Manager.Servers[2].Kill()
			}
			out, stderr, code := fx.Run("doctor", "-o", "jsonl", "--context", "shop-operator", "--server", fx.Manager.StartBalancer(c.backends...))
			want := `"target":"s3","check":"reachable","level":"` + c.level
			if code != c.code || !strings.Contains(out, want) || !strings.Contains(out, c.state) {
				t.Errorf("exit %d, want %d, %s and %s in:\n%s%s", code, c.code, want, c.state, out, stderr)
			}
		})
	}
}
