//go:build e2e

package guest

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"testing"
	"time"

	"trivet/internal/feature"
	"trivet/internal/output/nodeview"
	"trivet/internal/runtime/panics"
	"trivet/internal/sys/cgroup"
	"trivet/internal/timing/retry"
	"trivet/node/support"
	"trivet/test/kit/harness"
	"trivet/test/kit/netnstest"
	"trivet/test/kit/wait"
)

// A story is a cluster with one pod, and a copy of its program on the laptop.
type story struct {
	*harness.Cluster
	podIP string
	// fromApp starts the pod's answers if it sees the caller's real address.
	fromApp    string
	localPorts map[string]int
}

const workloads = `workloads:
- namespace: default
  name: web
  pods:
  - name: web-0
    netns: %s
    ip: %s
    containers:
    - {name: app, pid: %d, env: {GREETING: hello}, ports: [{name: http, port: 8080}, {name: grpc, port: 8081}]}
`

// startStory gives the node only the given capabilities.
func startStory(t *testing.T, capabilities []string) *story {
	s := &story{Cluster: harness.StartServers(t), localPorts: map[string]int{"http": harness.FreePort(t), "grpc": harness.FreePort(t)}}
	s.DownstreamNS, s.Pod = netnstest.New(t), netnstest.New(t)
	from, to := netnstest.Connect(t, s.DownstreamNS, s.Pod)
	s.podIP, s.fromApp = to.V4.String(), "app "+from.V4.String()+":"
	group, err := cgroup.Make(s.Pod.Name)
	must(t, err)
	defer group.Close()
	app := exec.CommandContext(t.Context(), os.Args[0], "serve", "app", ":8080", ":8081")
	app.SysProcAttr = &syscall.SysProcAttr{UseCgroupFD: true, CgroupFD: int(group.Fd()), Credential: &syscall.Credential{Uid: 1000, Gid: 1000}}
	must(t, s.Pod.NS.Do(app.Start))
	t.Cleanup(func() { _ = app.Wait() }) // it has been killed
	harness.Launch(t, harness.Command{Name: "laptop", Path: os.Args[0], Args: []string{
		"serve", "laptop", fmt.Sprint(":", s.localPorts["http"]), fmt.Sprint(":", s.localPorts["grpc"]),
	}})

	s.NodeBinary, s.Steal = s.Dev.Path("confined"), "auto"
	script := fmt.Sprintf("#!/bin/sh\nexec %s %s \"$@\"\n", strings.Join(confined(capabilities), " "), harness.Binary(t))
	must(t, os.WriteFile(s.NodeBinary, []byte(script), 0o700))
	must(t, os.WriteFile(s.Dev.Path("workloads.yaml"), fmt.Appendf(nil, workloads, s.Pod.Path, s.podIP, app.Process.Pid), 0o600))
	s.Modules, s.Debug, s.DebugSettings = true, true, map[string]any{"allowOperators": true}
	s.StartNode(t, 0)
	return s
}

// use runs a command that needs a feature. Unless the kernel lacks that, the command must print want.
func (s *story) use(t *testing.T, name, command, want string) {
	t.Helper()
	wait.For(t, wait.Timeout, command+" prints "+want, func() error {
		r := s.Trivet(t, harness.OperatorContext, strings.Fields(command)...)
		t.Logf("%s:\n%s%s", command, r.Out, r.Err)
		if checkOutcome(t, name, r.Code == 0, r.Out+r.Err) && !strings.Contains(r.Out+r.Err, want) {
			return errors.Join(errors.New("it has not"), retry.Sleep(t.Context(), 5*time.Second))
		}
		return nil
	})
}

// keepCalling sends requests for path until the test ends.
func (s *story) keepCalling(t *testing.T, path string) {
	call := s.newHTTPCaller(t)
	callers, ctx := panics.WithContext(t.Context())
	t.Cleanup(callers.Stop)
	callers.Go(func() {
		for retry.Sleep(ctx, 100*time.Millisecond) == nil {
			_, _ = call(path, "") // the test looks at what trivet has seen
		}
	})
}

func (s *story) intercept(t *testing.T, port string, flags ...string) *harness.Intercept {
	i := s.StartIntercept(t, harness.InterceptOptions{Name: "main", Port: port, LocalPort: s.localPorts[port], Args: flags})
	i.Await(t, wait.Timeout, "active", 0)
	return i
}

func TestStory(t *testing.T) {
	requireVM(t)
	s := startStory(t, plan.Capabilities)
	for port, newCaller := range map[string]func(*testing.T) caller{"http": s.newHTTPCaller, "grpc": s.newGRPCCaller} {
		t.Run("whole "+port, func(t *testing.T) { s.testIntercept(t, port, newCaller, "laptop", "--all") })
		t.Run("filtered "+port, func(t *testing.T) { s.testIntercept(t, port, newCaller, s.fromApp, "-H", "x-dev: ann") })
	}
	t.Run("catch", func(t *testing.T) {
		s.keepCalling(t, "/fail")
		s.use(t, feature.Intercepts, "catch web --port http --status 5xx", "GET /fail")
	})
	t.Run("run", func(t *testing.T) {
		r := s.MustRun(t, "run", "web", "--", "sh", "-c", "echo $GREETING $(wget -qO- "+s.podIP+":8080)")
		if !strings.Contains(r.Out, "hello app") {
			t.Errorf("got %+v, want the pod's variable and answer", r)
		}
	})
	t.Run("top", func(t *testing.T) {
		s.use(t, feature.Modules, "module deploy requests", "is deployed")
		s.keepCalling(t, "/fail")
		s.use(t, feature.Modules, "top", "GET /fail with HTTP 500")
	})
	t.Run("profile", func(t *testing.T) {
		s.keepCalling(t, "/spin")
		s.use(t, feature.Profiles, "profile web --for 3s", "guest.spin")
	})
	t.Run("trace", func(t *testing.T) {
		s.use(t, feature.Traces, "debug trace --node node-1 --event sched:sched_wakeup --count 3", "sched_wakeup: comm=")
	})
	t.Run("status", s.testStatus)
	t.Run("fail open", func(t *testing.T) {
		defer s.intercept(t, "http", "--all").Interrupt(t)
		must(t, syscall.Kill(s.TrafficPID(t), syscall.SIGSTOP))
		for _, want := range []string{s.fromApp, "laptop"} {
			wait.For(t, wait.Timeout, want+" answers", func() error { return s.newHTTPCaller(t).check("", want) })
		}
	})
}

// testIntercept checks that Ann's requests reach the laptop, and Bob's get the answer forBob, on an open and a new connection.
func (s *story) testIntercept(t *testing.T, port string, newCaller func(*testing.T) caller, forBob string, flags ...string) {
	open := newCaller(t)
	wait.For(t, wait.Timeout, "the pod answers", func() error { return open.check("ann", s.fromApp) })
	defer s.intercept(t, port, append(flags, "--reconnect")...).Interrupt(t)
	wait.For(t, wait.Timeout, "the open connection is taken over", func() error { return open.check("ann", "laptop") })
	for _, c := range []caller{open, newCaller(t)} {
		for range 16 {
			must(t, errors.Join(c.check("ann", "laptop"), c.check("bob", forBob)))
		}
	}
}

func (s *story) testStatus(t *testing.T) {
	doctor := s.MustRun(t, "doctor").Out
	t.Log(doctor)
	nodes := harness.JSON[struct{ Items []nodeview.View }](t, s.MustRun(t, "admin", "node", "list", "-o", "json"))
	for _, name := range NodeFeatures {
		reason := nodes.Items[0].MissingFeatures[name]
		if !checkOutcome(t, name, reason == "", reason) {
			checkOutcome(t, name, false, doctor)
		}
	}
}

func TestLimitOnLockedMemory(t *testing.T) {
	requireVM(t)
	if !strings.HasPrefix(support.Release(), "5.10.") {
		t.Skip("SKIP reason: only Linux 5.10 counts eBPF maps as locked memory")
	}
	const needed = "SYS_RESOURCE"
	s := startStory(t, slices.DeleteFunc(slices.Clone(plan.Capabilities), func(name string) bool { return name == needed }))
	for _, command := range []string{"doctor", "intercept web --all -p 1234:http"} {
		if r := s.Trivet(t, harness.OperatorContext, strings.Fields(command)...); r.Code == 0 || !strings.Contains(r.Out+r.Err, needed) {
			t.Errorf("%s: got %+v, want a failure that names %s", command, r, needed)
		}
	}
}

func TestDemo(t *testing.T) {
	requireVM(t)
	out, err := exec.Command(harness.Binary(t), "demo").CombinedOutput()
	_, ending, passed := strings.Cut(string(out), "Demo passed.")
	if err != nil || !passed {
		t.Fatalf("%v:\n%s", err, out)
	}
	t.Log(ending)
	checkOutcome(t, feature.Modules, !strings.Contains(ending, "Left out"), ending)
}
