//go:build e2e

package system

import (
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/wait"
)

// A doctorFixture is a cluster that a viewer reaches only through a load balancer.
type doctorFixture struct {
	*harness.Cluster
	viewerEnv []string
}

func (f doctorFixture) run(t *testing.T, args ...string) harness.Result {
	t.Helper()
	start := time.Now()
	r := harness.TrivetIn(t, f.CLINet, f.viewerEnv, args...)
	t.Logf("%s: exit %d after %s: %s", args[0], r.Code, time.Since(start).Round(time.Millisecond), strings.TrimSpace(r.Err))
	return r
}

// await waits until doctor and status both exit with code and print text.
func (f doctorFixture) await(t *testing.T, code int, text string) {
	t.Helper()
	f.awaitCommand(t, "doctor", code, text)
	f.awaitCommand(t, "status", code, text)
}

func (f doctorFixture) awaitCommand(t *testing.T, command string, code int, text string) {
	t.Helper()
	wait.For(t, waitTimeout, fmt.Sprintf("%s exits %d with %s", command, code, text), func() error {
		if r := f.run(t, command, "-o", "jsonl"); r.Code != code || !strings.Contains(r.Out, text) {
			return fmt.Errorf("exit %d:\n%s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
}

func formatFinding(target, check, level string) string {
	return fmt.Sprintf(`"target":%q,"check":%q,"level":%q`, target, check, level)
}

func requireNoError(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

func TestDoctorNamesFaults(t *testing.T) {
	needs.Proof(t)
	t.Parallel()
	harness.Require(t, harness.NGINX, haproxy)
	c := harness.StartServers(t)
	c.Debug = true
	state := filepath.Join(c.Dir, harness.NodeName)
	requireNoError(t, errors.Join(os.MkdirAll(state, 0o700), syscall.Mount("tmpfs", state, "tmpfs", 0, "size=8m,mode=700")))
	t.Cleanup(func() { requireNoError(t, syscall.Unmount(state, syscall.MNT_DETACH)) })
	c.StartAppAndNode(t)
	doctorFixture{c, c.Env(harness.OperatorContext)}.await(t, 0, "")
	i := c.Intercept(t, harness.InterceptOptions{Name: "main", LocalPort: harness.StartLocal(t).Port})

	startLoadBalancer(t, c)
	f := doctorFixture{c, append(c.Env(""), "TRIVET_CONFIG="+filepath.Join(t.TempDir(), "context.yaml"))}
	token := strings.TrimSpace(c.MustRun(t, "admin", "token", "create", "--role", "viewer", "--name", "vera").Out)
	if r := f.run(t, "login", "--token", token, "--name", "vera"); r.Code != 0 {
		t.Fatal(r.Err)
	}

	f.checkFullDisk(t, state)
	f.checkAbsentClient(t, i)
	f.checkMissingWorkloadFile(t)
	f.checkHungSupervisor(t)
	f.checkNodeFaults(t, state)
	f.checkServerFaults(t)
}

func (f doctorFixture) checkFullDisk(t *testing.T, state string) {
	filler := filepath.Join(state, "filler")
	if err := os.WriteFile(filler, make([]byte, 9<<20), 0o600); !errors.Is(err, syscall.ENOSPC) {
		t.Fatalf("WriteFile() = %v, want ENOSPC", err)
	}
	f.await(t, 1, formatFinding(harness.NodeName, "disk", "critical"))
	// That leaves more than 1 MiB, and less than a quarter of the disk.
	requireNoError(t, os.Truncate(filler, 6400<<10))
	f.await(t, 0, formatFinding(harness.NodeName, "disk", "warning"))
	requireNoError(t, os.Remove(filler))
}

func (f doctorFixture) checkAbsentClient(t *testing.T, i *harness.Intercept) {
	requireNoError(t, i.Kill())
	// A note is no problem, so status leaves it out.
	f.awaitCommand(t, "doctor", 0, formatFinding("main", "owner", "note"))
	f.MustRun(t, "status")
	for user, want := range map[string]bool{harness.ClientContext: true, harness.OtherClientContext: false} {
		if r := f.Trivet(t, user, "doctor", "--all"); strings.Contains(r.Out, i.ID) != want ||
			(want && r.Code != 1) || !strings.Contains(r.Out, "viewer role") {
			t.Errorf("doctor as %s, want the intercept: %t:\n%s%s", user, want, r.Out, r.Err)
		}
	}
	f.MustRun(t, "stop", i.ID)
	f.await(t, 0, "")
}

func (f doctorFixture) checkMissingWorkloadFile(t *testing.T) {
	path := filepath.Join(f.Dir, "workloads.yaml")
	requireNoError(t, os.Rename(path, path+".moved"))
	f.await(t, 1, formatFinding(harness.NodeName, "workloads", "critical"))
	requireNoError(t, os.Rename(path+".moved", path))
	f.await(t, 0, "")
}

func (f doctorFixture) checkHungSupervisor(t *testing.T) {
	requireNoError(t, f.Node.Signal(syscall.SIGSTOP))
	f.await(t, 1, formatFinding(harness.NodeName, "process", "critical")+`,"message":"the supervisor does not respond`)
	requireNoError(t, f.Node.Signal(syscall.SIGCONT))
	f.await(t, 0, "")
}

func (f doctorFixture) checkNodeFaults(t *testing.T, state string) {
	killed := 0
	for range 3 {
		wait.Until(t, "a new debug process is killed", func() bool {
			text, _ := os.ReadFile(filepath.Join(state, "debug.pid"))
			pid, err := strconv.Atoi(strings.TrimSpace(string(text)))
			if err != nil || pid == killed {
				return false
			}
			killed = pid
			return syscall.Kill(pid, syscall.SIGKILL) == nil
		})
	}
	f.await(t, 1, formatFinding(harness.NodeName, "process", "critical")+`,"message":"the debug process was restarted`)
	stopNode(t, f.Cluster)
	f.await(t, 1, formatFinding(harness.NodeName, "connected", "critical"))
	f.StartNode(t, 0)
	f.await(t, 0, "")
}

func (f doctorFixture) checkServerFaults(t *testing.T) {
	lost := f.Dev.Servers[2]
	requireNoError(t, lost.Signal(syscall.SIGSTOP))
	f.await(t, 1, formatFinding(lost.Name, "reachable", "critical"))
	requireNoError(t, lost.Kill())
	f.await(t, 1, formatFinding(lost.Name, "reachable", "critical"))

	requireNoError(t, f.Dev.Servers[1].Kill())
	wait.Until(t, "both commands report the lost quorum", func() bool {
		r := f.run(t, "doctor", "-o", "jsonl")
		return r.Code == 1 && strings.Contains(r.Out, formatFinding("cluster", "leader", "critical")) && f.run(t, "status").Code == 6
	})
	f.Restart(t, 1)
	f.MustRun(t, "admin", "server", "remove", lost.Name)
	f.await(t, 0, formatFinding("cluster", "tolerance", "warning"))
}
