//go:build e2e

package kubernetes

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"maps"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"
	"testing"

	"github.com/google/go-cmp/cmp"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"trivet/test/kit/harness"
	"trivet/test/kit/kubetest"
	"trivet/test/kit/needs"
	"trivet/test/kit/nonroot"
	"trivet/test/kit/shop"
	"trivet/test/kit/wait"
)

// buildTimeout bounds a wait that includes a compiler with an empty cache.
var buildTimeout = 4 * timeout

// A shopTest is a shop under load, and the quick start's developer with her projects.
type shopTest struct {
	*shop.Shop
	ns        namespace
	alice     *user
	customers *shop.Load
}

// TestShop is a developer's day on a busy, shared namespace. It is not parallel because
// it keeps the cores busy and changes the chart's values.
func TestShop(t *testing.T) {
	needs.Proof(t)
	s := &shopTest{ns: createNamespace(t, metav1.ObjectMeta{Name: "shop"})}
	s.Shop = shop.Start(t, cluster, s.ns.name)
	grantAccess(t)
	s.alice = newUser(t, "alice", s.ns.name)
	for _, setting := range s.Workspace(t, s.alice.home, unprivilegedID) {
		s.alice.env = append(s.alice.env, strings.Replace(setting, "PATH=", "PATH="+filepath.Dir(cluster.Binary())+":", 1))
	}
	s.customers = shop.StartLoad(t, s.Customers(t)...)

	t.Run("Go", func(t *testing.T) { s.testRestarts(t, "checkout", "go run .") })
	t.Run("Node", func(t *testing.T) { s.testRestarts(t, "cart", "npm start") })
	t.Run("Python", func(t *testing.T) { s.testRestarts(t, "catalog", "python3 app.py") })
	t.Run("Java", func(t *testing.T) {
		s.startGradleDaemon(t)
		s.testRestarts(t, "orders", "gradle --offline run")
	})
	t.Run("gRPC", s.testChannel)
	t.Run("Session", s.testSession)
	t.Run("Delve", s.testDelve)
	t.Run("Debugpy", s.testDebugpy)
	t.Run("Inspector", s.testInspector)
	t.Run("JDWP", s.testJDWP)
	t.Run("CI", s.testCI)
	t.Run("Crashing", s.testCrashing)
	t.Run("NoReplicas", s.testNoReplicas)
	t.Run("Sidecar", s.testSidecar)
	t.Run("StatefulSet", s.testStatefulSet)
	t.Run("Canary", s.testCanary)
	t.Run("Rollout", s.testRollout)
	t.Run("Redis", s.testRedis)
}

// A terminal is a command of alice's with its output.
type terminal struct {
	*harness.Process

	mu     sync.Mutex
	stdout bytes.Buffer // guarded by mu
}

func (term *terminal) Write(p []byte) (int, error) {
	term.mu.Lock()
	defer term.mu.Unlock()
	return term.stdout.Write(p)
}

func (term *terminal) Stdout() string {
	term.mu.Lock()
	defer term.mu.Unlock()
	return term.stdout.String()
}

// await waits until either stream matches pattern, and returns the match and its groups.
func (term *terminal) await(t *testing.T, pattern string) (match []string) {
	t.Helper()
	re := regexp.MustCompile(pattern)
	wait.For(t, buildTimeout, "the output matches "+pattern, func() error {
		running := term.Running()
		output := term.Stdout() + term.Stderr()
		match = re.FindStringSubmatch(output)
		if match != nil {
			return nil
		}
		if !running {
			t.Fatalf("the command exited, and its output does not match %s:\n%s", pattern, output)
		}
		return fmt.Errorf("output so far:\n%s", output)
	})
	return match
}

// command returns a shell script that alice runs in the directory of a project.
func (s *shopTest) command(t *testing.T, project, script string) harness.Command {
	cmd := s.alice.command(t, "env", "-C", project, "sh", "-c", script)
	cmd.Name, cmd.Args = "alice", slices.Insert(cmd.Args, slices.Index(cmd.Args, "setpriv"), nonroot.WithTUN(true)...)
	return cmd
}

// start starts one command, which runs until the test ends.
func (s *shopTest) start(t *testing.T, project, command string) *terminal {
	t.Helper()
	term, cmd := new(terminal), s.command(t, project, "exec env "+command)
	cmd.Stdout = term
	term.Process = harness.Launch(t, cmd)
	return term
}

// run runs a command that must succeed. It may be called from a cleanup function.
func (s *shopTest) run(t *testing.T, project, command string) (stdout, stderr string) {
	t.Helper()
	var out, errOut strings.Builder
	cmd := s.exec(t, project, command)
	cmd.Stdout, cmd.Stderr = &out, &errOut
	if err := cmd.Run(); err != nil {
		t.Fatalf("%s: %v\n%s%s", command, err, &out, &errOut)
	}
	return strings.TrimSpace(out.String()), errOut.String()
}

// exec is like command, for a caller that needs the process's input.
func (s *shopTest) exec(t *testing.T, project, script string) *exec.Cmd {
	ctx, cancel := context.WithTimeout(context.Background(), buildTimeout)
	t.Cleanup(cancel)
	c := s.command(t, project, script)
	cmd := exec.CommandContext(ctx, c.Path, c.Args...)
	cmd.WaitDelay = timeout
	return cmd
}

// quickStartCommand returns the quick start's "trivet run" for another service and program.
// It replaces the key with the header that the shop's callers send.
func quickStartCommand(t *testing.T, service, program string) string {
	t.Helper()
	return strings.NewReplacer("-- ./checkout", "-H x-dev=alice -- "+program, "checkout", service).Replace(loadQuickStart(t, "run").Steps[0].Command)
}

// startGradleDaemon runs a build outside of trivet, as an IDE does when it opens a project.
func (s *shopTest) startGradleDaemon(t *testing.T) {
	t.Helper()
	t.Cleanup(func() { s.run(t, "orders", "gradle --stop") })
	s.run(t, "orders", "gradle --offline classes")
	if status, _ := s.run(t, "orders", "gradle --status"); !strings.Contains(status, "IDLE") {
		t.Fatalf("no Gradle daemon is waiting:\n%s", status)
	}
}

// asAlice returns a caller with the header of quickStartCommand, through the ingress.
func (s *shopTest) asAlice(service string) shop.Caller {
	return s.HTTP(shop.Request{Service: service, Developer: "alice"})
}

// awaitServer waits until the local process called want answers enough requests in a row
// to have used each pooled connection and each replica.
func awaitServer(t *testing.T, term *terminal, call shop.Caller, want string) {
	t.Helper()
	wait.For(t, buildTimeout, want+" answers", func() error {
		if !term.Running() {
			t.Fatalf("the command exited:\n%s%s", term.Stdout(), term.Stderr())
		}
		for range 20 {
			got, err := call(t.Context())
			if err == nil && got != want {
				err = fmt.Errorf("the answer is from %s", got)
			}
			if err != nil {
				return fmt.Errorf("%w\n%s", err, withoutRequests(term.Stderr()))
			}
		}
		return nil
	})
}

// forgetFailures begins the period that checkCustomers covers. The first filter of a port
// makes its connections reconnect, which can meet a request as an idle timeout would.
func (s *shopTest) forgetFailures(t *testing.T) {
	t.Helper()
	t.Logf("customers' failures before the first request was intercepted: %v", s.customers.Take().Failures)
}

// checkCustomers checks that the pods of service, and all others, have answered every
// request without the header.
func (s *shopTest) checkCustomers(t *testing.T, service string) {
	t.Helper()
	total, served := 0, 0
	wait.For(t, timeout, "customers use "+service, func() error {
		tally := s.customers.Take()
		if len(tally.Failures) > 0 {
			t.Errorf("customers' requests failed: %v", tally.Failures)
		}
		for server, n := range tally.Servers {
			total += n
			switch {
			case strings.HasPrefix(server, "alice"):
				t.Errorf("%s answered %d requests of customers", server, n)
			case strings.HasPrefix(server, service):
				served += n
			}
		}
		if served == 0 {
			return errors.New("its pods have answered none")
		}
		return nil
	})
	t.Logf("customers made %d requests, %d of them to %s", total, served, service)
}

func (s *shopTest) testRestarts(t *testing.T, service, program string) {
	const restarts = 10
	for i := range 1 + restarts {
		name := fmt.Sprint("alice-", i)
		term := s.start(t, service, "DEVELOPER="+name+" "+quickStartCommand(t, service, program))
		awaitServer(t, term, s.asAlice(service), name)
		if i == 0 {
			s.forgetFailures(t)
			t.Logf("trivet printed:\n%s", firstLines(term.Stderr(), 6))
		}
		must(t, term.Stop())
	}
	s.checkCustomers(t, service)
}

func firstLines(text string, n int) string {
	lines := slices.Collect(strings.Lines(text))
	return strings.Join(lines[:min(n, len(lines))], "")
}

// testChannel intercepts calls on a gRPC channel that is older than the intercept.
func (s *shopTest) testChannel(t *testing.T) {
	call := s.GRPC(t, "alice")
	_, err := call(t.Context())
	must(t, err)
	for i := range 3 {
		name := fmt.Sprint("alice-", i)
		command := quickStartCommand(t, "payments", cluster.Sample()+" -name "+name)
		term := s.start(t, ".", strings.Replace(command, " -- ", " --reconnect -- ", 1))
		awaitServer(t, term, call, name)
		if i == 0 {
			s.forgetFailures(t)
		}
		must(t, term.Stop())
	}
	s.checkCustomers(t, "payments")
}

// testSession replays a request that one command received to the next command.
func (s *shopTest) testSession(t *testing.T) {
	s.startSession(t, "catalog")
	first := s.start(t, "catalog", "DEVELOPER=alice-1 trivet exec -- python3 app.py")
	awaitServer(t, first, s.asAlice("catalog"), "alice-1")
	s.forgetFailures(t)
	_, err := s.HTTP(shop.Request{Service: "catalog", Path: "/order/42", Developer: "alice"})(t.Context())
	must(t, err)
	must(t, first.Kill())

	for _, command := range []string{"trivet replay --list", "trivet replay --show"} {
		if out, _ := s.run(t, "catalog", command); !strings.Contains(out, "/order/42") {
			t.Errorf("%s lacks the request:\n%s", command, out)
		}
	}
	second := s.start(t, "catalog", "DEVELOPER=alice-2 trivet exec -- python3 app.py")
	s.run(t, "catalog", "trivet exec -- sh -c 'until curl -s localhost:8080 | grep alice-2; do sleep 0.2; done'")
	s.run(t, "catalog", "trivet replay")
	second.await(t, "POST /order/42 200")
	s.checkCustomers(t, "catalog")
}

func (s *shopTest) testCrashing(t *testing.T) {
	s.ns.kubectl(t, "wait", "pod", "--selector", "app=crashing", "--timeout", buildTimeout.String(),
		"--for", "jsonpath={.status.containerStatuses[0].state.waiting.reason}=CrashLoopBackOff")
	got, _ := s.run(t, ".", `trivet run crashing -- sh -c 'echo $ROLE $ENV $(psql -tA "$DATABASE_URL" -c "SELECT name FROM products")'`)
	if want := "crashing staging tea"; got != want {
		t.Errorf("the command printed %q, want %q", got, want)
	}
}

// testNoReplicas expects only the literal variables, because the quick start's RoleBinding does
// not let alice read a Secret.
func (s *shopTest) testNoReplicas(t *testing.T) {
	got, stderr := s.run(t, ".", `trivet run reports -- sh -c 'echo $ROLE $(psql -tA -h postgres -U shop postgres -c "SELECT name FROM products")'`)
	t.Logf("trivet printed:\n%s", stderr)
	if want := "reports tea"; got != want || !strings.Contains(stderr, "database") {
		t.Errorf("the command printed %q, want %q and a warning about the Secret database", got, want)
	}
}

func (s *shopTest) testSidecar(t *testing.T) {
	for _, workload := range []string{"catalog", "svc/catalog"} {
		role, stderr := s.run(t, ".", "trivet run "+workload+" -- printenv ROLE")
		if role != "catalog" || !strings.Contains(stderr, "container catalog") {
			t.Errorf("-w %s used the container %q, want catalog and its name in:\n%s", workload, role, stderr)
		}
	}
}

func (s *shopTest) testStatefulSet(t *testing.T) {
	for _, pod := range []string{"kv-0", "kv-1"} {
		s.ns.kubectl(t, "exec", pod, "--", "redis-cli", "set", "owner", pod)
		got, _ := s.run(t, ".", "trivet run pod/"+pod+` -- sh -c 'echo $POD_NAME $(redis-cli -h $POD_NAME.kv get owner)'`)
		if want := pod + " " + pod; got != want {
			t.Errorf("the command printed %q, want %q", got, want)
		}

		port := laptopPort()
		s.start(t, ".", "trivet connect pod/"+pod+" "+port+":6379")
		got, _ = s.run(t, ".", "until redis-cli -p "+port+" get owner; do sleep 0.2; done")
		if got != pod {
			t.Errorf("a port-forward to %s reached %q", pod, got)
		}
	}
}

// testCanary intercepts a Service with two Deployments.
func (s *shopTest) testCanary(t *testing.T) {
	term := s.start(t, "checkout", "DEVELOPER=alice "+quickStartCommand(t, "web", "go run ."))
	awaitServer(t, term, s.asAlice("web"), "alice")
	s.forgetFailures(t)
	for _, tc := range []struct {
		developer string
		want      []string
	}{{"alice", []string{"alice"}}, {"bob", []string{"web-canary", "web-stable"}}} {
		deployments := map[string]bool{}
		for range 40 {
			server, err := s.HTTP(shop.Request{Service: "web", Developer: tc.developer, Direct: true})(t.Context())
			must(t, err)
			deployments[podSuffix.ReplaceAllString(server, "")] = true
		}
		if diff := cmp.Diff(tc.want, slices.Sorted(maps.Keys(deployments))); diff != "" {
			t.Errorf("who answered %s (-want +got):\n%s", tc.developer, diff)
		}
	}
	s.checkCustomers(t, "web")
}

var (
	podSuffix = regexp.MustCompile(`-\w+-\w+$`)
	// missedReport matches the client's count of what it could not intercept.
	missedReport = regexp.MustCompile(`sent (\d+) .*to the application`)
)

func (s *shopTest) testRollout(t *testing.T) {
	term := s.start(t, "checkout", "DEVELOPER=alice "+quickStartCommand(t, "checkout", "go run ."))
	direct := s.HTTP(shop.Request{Service: "checkout", Developer: "alice", Direct: true})
	awaitServer(t, term, s.asAlice("checkout"), "alice")
	s.forgetFailures(t)
	load := shop.StartLoad(t, s.asAlice("checkout"), direct, direct, direct)

	t.Cleanup(func() { s.ns.kubectl(t, "scale", "deployment/checkout", "--replicas=1") })
	s.ns.kubectl(t, "scale", "deployment/checkout", "--replicas=5")
	s.ns.awaitRollout(t, "deployment/checkout")
	awaitServer(t, term, direct, "alice")
	s.checkCustomers(t, "checkout")
	old := strings.Fields(s.ns.kubectl(t, "get", "pods", "--selector", "app=checkout", "-o", "name"))
	s.ns.kubectl(t, "rollout", "restart", "deployment/checkout")
	s.ns.awaitRollout(t, "deployment/checkout")
	// The command's database connection was made from one of the old pods. It must be reset
	// with that pod, or the command hangs instead of reconnecting.
	s.ns.kubectl(t, append([]string{"wait", "--for=delete", "--timeout", timeout.String()}, old...)...)
	awaitServer(t, term, direct, "alice")

	// A pod that stops takes its connections along, with or without trivet.
	tally := load.Take()
	t.Logf("alice's requests: %+v; customers' failures during the rollout: %v", tally, s.customers.Take().Failures)
	delete(tally.Servers, "alice")
	misrouted := 0
	for _, n := range tally.Servers {
		misrouted += n
	}
	wait.For(t, timeout, "trivet reports each misrouted request", func() error {
		reported := 0
		for _, match := range missedReport.FindAllStringSubmatch(term.Stderr(), -1) {
			n, _ := strconv.Atoi(match[1]) // the pattern matches digits
			reported += n
		}
		if reported < misrouted {
			return fmt.Errorf("pods answered %d of alice's requests, and trivet reported %d:\n%s", misrouted, reported, withoutRequests(term.Stderr()))
		}
		return nil
	})
}

// withoutRequests removes the request log from trivet's output.
func withoutRequests(output string) string {
	return regexp.MustCompile(`(?m)^.*POST .*\n`).ReplaceAllString(output, "")
}

// testRedis follows the hint for a destination outside the cluster, which the worker needs too.
func (s *shopTest) testRedis(t *testing.T) {
	term := s.start(t, "cart", "DEVELOPER=alice "+quickStartCommand(t, "cart", "npm start"))
	awaitServer(t, term, s.asAlice("cart"), "alice")
	call := s.HTTP(shop.Request{Service: "cart", Path: "/redis", Developer: "alice"})
	if _, err := call(t.Context()); err == nil || !strings.Contains(err.Error(), "ECONNREFUSED") {
		t.Fatalf("Redis before it is permitted: %v, want a refused connection", err)
	}
	hint := term.await(t, `helm upgrade .*`)[0]
	t.Logf("trivet printed:\n%s", withoutRequests(term.Stderr()))
	discardInstallation()
	run(t, kubetest.Laptop, "env", "-C", cluster.Source(), "sh", "-c", hint)
	awaitServer(t, term, call, "alice")
	awaitTrivet(t)
	must(t, term.Stop())

	t.Run("Worker", s.testWorker)
}

// testWorker replaces a queue's consumer, which must not keep a job for itself.
func (s *shopTest) testWorker(t *testing.T) {
	awaitConsumer := func(command string) {
		t.Helper()
		wait.For(t, timeout, "the only consumer waits in "+command, func() error {
			clients := s.Redis(t, "client", "list")
			if !strings.Contains(clients, "cmd="+command) || strings.Count(clients, "flags=b") != 1 {
				return fmt.Errorf("the clients are:\n%s", clients)
			}
			return nil
		})
	}
	awaitConsumer("blpop")
	term := s.start(t, ".", `trivet run worker --replace --all -- sh -c 'while :; do redis-cli -h $REDIS_HOST brpop jobs 0 || sleep 1; done'`)
	awaitConsumer("brpop")
	s.Redis(t, "lpush", "jobs", "j1", "j2", "j3", "j4", "j5")
	term.await(t, `(?s)j1.*j2.*j3.*j4.*j5`)
	must(t, term.Stop())

	awaitConsumer("blpop")
	s.Redis(t, "lpush", "jobs", "j6")
	wait.For(t, timeout, "the pod takes only the last job", func() error {
		log := s.ns.kubectl(t, "logs", "deployment/worker")
		if jobs := regexp.MustCompile(`(?m)^j\d$`).FindAllString(log, -1); !slices.Equal(jobs, []string{"j6"}) {
			return fmt.Errorf("it took %v", jobs)
		}
		return nil
	})
}
