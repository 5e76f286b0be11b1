//go:build e2e

package system

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/google/pprof/profile"

	"trivet/internal/output/render"
	"trivet/test/kit/harness"
	"trivet/test/kit/needs"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

const spinSource = `#include <unistd.h>
static void hot(void) { for (volatile int i = 0; i < 100; i++); getppid(); }
int main(void) { alarm(120); for (;;) hot(); }`

func buildSpinner(t *testing.T) (path string) {
	t.Helper()
	path = filepath.Join(t.TempDir(), "spin")
	gcc := exec.Command("gcc", "-O0", "-o", path, "-xc", "-")
	gcc.Stdin = strings.NewReader(spinSource)
	if out, err := gcc.CombinedOutput(); err != nil {
		t.Fatalf("gcc: %v: %s", err, out)
	}
	return path
}

// startHostileProcess starts a busy program and puts a FIFO at the path that
// /proc/PID/maps shows for it.
func startHostileProcess(t *testing.T) (pid int) {
	t.Helper()
	path := buildSpinner(t)
	cmd := exec.Command(path)
	if err := cmd.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _, _ = cmd.Process.Kill(), cmd.Wait() })
	if err := errors.Join(os.Remove(path), syscall.Mkfifo(path+" (deleted)", 0o666)); err != nil {
		t.Fatal(err)
	}
	return cmd.Process.Pid
}

// testAggregates builds a profile and a histogram from a node's stored rows.
func testAggregates(t *testing.T, c *harness.Cluster) {
	run := func(want string, args ...string) {
		t.Helper()
		wait.For(t, waitTimeout, fmt.Sprintf("%v to print %q", args, want), func() error {
			if r := c.Trivet(t, harness.OperatorContext, append([]string{"module"}, args...)...); r.Code != 0 || !strings.Contains(r.Out, want) {
				return errors.New(r.Out + r.Err)
			}
			return nil
		})
	}
	run("", "deploy", "runq-latency")
	run("", "deploy", "testdata/stacks", "--bake", "0")
	filter, file := fmt.Sprint("--filter=pid=", startHostileProcess(t)), filepath.Join(t.TempDir(), "cpu.pb.gz")
	run(";main;hot ", "watch", "stacks", filter, "--since=10m", "--save=-")
	run("syscall", "watch", "stacks", filter, "--since=10m", "--save=-", "--save", file) // a kernel function
	run("", "delete", "stacks")
	run("", "delete", "runq-latency")
	run("node="+harness.NodeName+"  total=", "watch", "runq-latency", "--since=1h", "--by=node")

	data, _ := os.ReadFile(file)
	p, err := profile.ParseData(data)
	if err != nil {
		t.Fatal(err)
	}
	if p.Period != int64(time.Second/99) || !slices.Equal(p.Sample[0].Label["node"], []string{harness.NodeName}) {
		t.Errorf("want a profile at 99 Hz with node labels, got:\n%s", p)
	}
}

// testWorkloadProfile needs a developer who observes the namespace shop, whose workload web
// runs on the node near and is idle. The workload bank/ledger runs there too.
func testWorkloadProfile(t *testing.T, c *harness.Cluster, web, ledger *shellPod) {
	profile := func(context string, args ...string) harness.Result {
		return c.Trivet(t, context, append([]string{"profile", "--for", "1s"}, args...)...)
	}
	asDeveloper := func(args ...string) harness.Result { return profile(harness.ClientContext, args...) }
	ledger.run(t, "exec sha256sum /dev/zero")
	if r := asDeveloper("-n", "shop", "web"); r.Code != 0 || r.Out != "" || !strings.Contains(r.Err, "0 samples") || !strings.Contains(r.Err, "idle") {
		t.Errorf("profile of an idle workload: exit %d, %s%s", r.Code, r.Out, r.Err)
	}
	asDeveloper("-n", "bank", "ledger").WantFailure(t, render.ExitDenied, `"observe"`, "trivet admin policy")
	asDeveloper("-n", "shop", "wbe").WantFailure(t, render.ExitNotFound, `"wbe" not found`, "trivet list")
	asDeveloper("-n", "shop", "pod/web-9").WantFailure(t, render.ExitNotFound, `pod "web-9" not found`, "name the workload")
	asDeveloper("--node", "near").WantFailure(t, render.ExitDenied, "requires the operator or debug role", "trivet profile WORKLOAD")

	web.run(t, "exec "+buildSpinner(t))
	page := filepath.Join(t.TempDir(), "flame.html")
	await := func(want string, run func() harness.Result) (r harness.Result) {
		t.Helper()
		wait.For(t, waitTimeout, "a profile with "+want, func() error {
			if r = run(); r.Code != 0 || !regexp.MustCompile(want).MatchString(r.Out) {
				return errors.New(r.Out + r.Err)
			}
			return nil
		})
		return r
	}
	await(`%  +hot +main\n`, func() harness.Result { return asDeveloper("-n", "shop", "pod/web-0", "--save", page) })
	if html, err := os.ReadFile(page); !strings.Contains(string(html), `"hot"`) {
		t.Errorf("the flame graph lacks the hot function: %v", err)
	}
	r := await(`;main;hot;.*getppid;\[kernel\] `, func() harness.Result { return asDeveloper("-n", "shop", "web", "--save", "-") })
	if strings.Contains(r.Out, "_[k]") || strings.Contains(r.Out, "sha256sum") {
		t.Errorf("a developer sees the kernel or another namespace:\n%s", r.Out)
	}
	await(`(?ms)^sha256sum;.*^spin;[^\n]*;main;hot;[^\n]*_\[k\]`, func() harness.Result {
		return profile(harness.OperatorContext, "--node", "near", "--save", "-")
	})
	await(`^(spin;.*\n)+$`, func() harness.Result {
		return profile(harness.OperatorContext, "--node", "near", "--pid", fmt.Sprint(web.pid), "--save", "-")
	})
}

func TestProfile(t *testing.T) {
	needs.Programs(t, "gcc")
	c := harness.StartServers(t)
	c.Modules = true
	shopNet, bankNet := netnstest.New(t), netnstest.New(t)
	shopEnd, bankEnd := netnstest.Connect(t, shopNet, bankNet)
	web, ledger := startShellPod(t, "shop", "web", shopNet, shopEnd), startShellPod(t, "bank", "ledger", bankNet, bankEnd)
	c.AddNode(t, "near", []byte("workloads:"+web.entry+ledger.entry))
	if r := c.Trivet(t, harness.OperatorContext, "admin", "policy", "set", "shop", "--namespaces", "shop", "--allow", "observe"); r.Code != 0 {
		t.Fatal(r.Err)
	}
	testWorkloadProfile(t, c, web, ledger)

	// A second pod is on a node that cannot profile it.
	farNet := netnstest.New(t)
	_, farEnd := netnstest.Connect(t, shopNet, farNet)
	c.Modules = false
	c.AddNode(t, "far", []byte("workloads:"+strings.Replace(startShellPod(t, "shop", "web", farNet, farEnd).entry, "web-0", "web-1", 1)))
	wait.For(t, waitTimeout, "the profile names the pod that it lacks", func() error {
		r := c.Trivet(t, harness.ClientContext, "profile", "--for", "1s", "-n", "shop", "web", "-o", "json")
		if r.Code != 1 || !strings.Contains(r.Out, `"hot"`) || !strings.Contains(r.Err, "pod web-1 on node far was not sampled: modules are disabled") {
			return fmt.Errorf("exit %d: %s%s", r.Code, r.Out, r.Err)
		}
		return nil
	})
}
